# Starts a CephFS with one monitor, one OSD in memory, an MDS and its standby. $1 is this machine's address.
# /etc/ceph is shared with the file servers.
mount -t tmpfs none /var/lib/ceph
mkdir -p /var/lib/ceph/mon/ceph-a /var/lib/ceph/osd/ceph-0 /var/lib/ceph/mds/ceph-a /var/lib/ceph/mds/ceph-b
cd /etc/ceph
cluster=$(cat /proc/sys/kernel/random/uuid)
cat >ceph.conf <<END
[global]
fsid = $cluster
mon host = $1
public network = $1/24
log to file = false
ms async op threads = 1
osd pool default size = 1
osd crush chooseleaf type = 0
# A placement group without replicas stays "laggy" for ever once its read lease has expired. By default the
# lease is 0.8 times the heartbeat grace of 20 s, which is shorter than the pauses of the OSD in the tests.
# A ratio of 30 makes the lease last ten minutes.
osd pool default read lease ratio = 30
mds beacon grace = 60
mon data avail crit = 0
[client]
admin socket = ""
[osd]
keyring = /etc/ceph/keyring
osd objectstore = memstore
memstore device bytes = 4294967296
osd op num shards = 1
[mds]
keyring = /etc/ceph/keyring
END
user() { ceph-authtool keyring --gen-key --name "$1" --cap mon "$2" --cap osd "$3" --cap mds "$4"; }
ceph-authtool --create-keyring keyring --gen-key --name mon. --cap mon 'allow *'
user client.admin 'allow *' 'allow *' 'allow *'
user client.samba 'allow r' 'allow rw pool=data' 'allow rw'
user osd.0 'profile osd' 'allow *' allow
user mds.a 'profile mds' 'allow rwx' allow
user mds.b 'profile mds' 'allow rwx' allow
monmaptool --create --fsid "$cluster" --addv a "[v2:$1:3300,v1:$1:6789]" monmap
ceph-mon --id a --mkfs --monmap monmap --keyring keyring
ceph-mon --id a
ceph-osd --id 0 --mkfs --osd-uuid "$cluster" --no-mon-config
ceph osd create "$cluster"
ceph-osd --id 0
ceph-mds --id a
ceph-mds --id b
ceph osd pool create metadata 1
ceph osd pool create data 1
ceph fs new cephfs metadata data
until ceph mds stat | grep up:active; do sleep 0.5; done
