# Samba accesses CephFS through a VFS module, so the pods do not have to mount the file system.
users: { alice: 1000 }
passwordSecret: passwords
storage: { kind: cephfs, cephSecret: ceph }
shares:
  projects:
    path: /projects
    # This replaces a global list. Put its modules, such as acl_xattr, before ceph_new.
    vfs objects: ceph_new
    ceph_new:config_file: /etc/ceph/ceph.conf
    ceph_new:user_id: samba
