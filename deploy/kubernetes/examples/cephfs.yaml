# Samba reaches CephFS by its own module, so the pods mount nothing.
users: { alice: 1000 }
passwordSecret: passwords
storage: { kind: cephfs, cephSecret: ceph }
shares:
  projects:
    path: /projects
    vfs objects: ceph_new
    ceph_new:config_file: /etc/ceph/ceph.conf
    ceph_new:user_id: samba
