# The words that events.txt describes, beyond those of `Site::sh`, and the harness's own steps on a node.

STORAGE=$SITE/storage
SHARE=$STORAGE/share
RELAXED=$STORAGE/relaxed
LOCAL=$SITE/local

reload() { kill -HUP $SMBD || true; }
section() { { echo "[$1]"; shift; printf '%s\n' "$@"; } >>$CONF; reload; }
add_share() { section "$1" "path = $2" 'read only = no' 'kernel share modes = no' "${3-}"; }
afterwards() { printf '%s\n' "$*" >>$TMP/afterwards; }
etc() { kept=$(mktemp -p $TMP); cp -p /etc/$1 $kept; afterwards mv $kept /etc/$1; sed -i "$2" /etc/$1; }
restart() { echo "@restart $1"; }

background() {
    export CONF STORAGE SHARE RELAXED LOCAL ADDRESS SMBD TMP
    setsid bash -c "$*" >/dev/null 2>&1 &
    afterwards "kill -9 -$! || true"
}

hold_connections() { background "for _ in {1..$1}; do exec {fd}<>/dev/tcp/$ADDRESS/445; done; sleep 600"; }

pause_sidecar() {
    test -n "$SIDECAR" || return 0
    kill -STOP $SIDECAR
    afterwards kill -CONT $SIDECAR '|| true'
    background "sleep $1; kill -CONT $SIDECAR"
}

pause_machine() {
    pids=$(pgrep --ns $$ --nslist net | grep -vx -e $$ -e $PPID | xargs)
    kill -STOP $pids || true
    afterwards "kill -CONT $pids || true"
    background "sleep $1; kill -CONT $pids"
}

cut_link() {
    nft 'add table inet cut
        add chain inet cut in { type filter hook input priority 0; }; add rule inet cut in iif eth0 drop
        add chain inet cut out { type filter hook output priority 0; }; add rule inet cut out oif eth0 drop'
    afterwards nft delete table inet cut
}

storage_fault() { ln -sfn "$1 $2 ${3-$STORAGE}" /etc/storage-fault; }
storage_slow() { storage_fault 0 "$@"; }
storage_frozen() { storage_fault 0 600000 "$@"; }
storage_works() { rm -f /etc/storage-fault; }
storage_fails() {
    case $1 in
        EIO) errno=5 ;;
        ENOTCONN) errno=107 ;;
        ESTALE) errno=116 ;;
        *) echo "unknown error $1" >&2; exit 1 ;;
    esac
    shift
    storage_fault $errno 0 "$@"
}

domain_controller_absent() { touch /etc/no-domain-controller; afterwards rm -f /etc/no-domain-controller; }

# Gives the machine its own /etc, a local disk and the storage. $1 is the library with the storage's faults.
prepare_machine() {
    mkdir -p $TMP/layers $STORAGE $LOCAL
    mount -t tmpfs none $TMP/layers
    mkdir -m 755 $TMP/layers/upper $TMP/layers/work $TMP/local
    mount -t overlay -o lowerdir=/etc,upperdir=$TMP/layers/upper,workdir=$TMP/layers/work none /etc
    install -m 755 $1 /etc/storage-faults.so
    echo /etc/storage-faults.so >/etc/ld.so.preload
    ln -sf $CONF /etc/samba/smb.conf
    mount --bind $TMP/local $LOCAL
    echo "$SITE/export $STORAGE none bind" >/etc/fstab
    mount -o nodiratime $STORAGE
    sed -i "s,path = $SITE/share\$,path = $SHARE," $CONF
    add_share relaxed $RELAXED 'holdfast:durability = relaxed'
    cp $CONF $TMP/usual.conf
}

prepare_real_storage() {
    mkdir -pm 777 $RELAXED
    mount --bind $CONF /etc/samba/smb.conf
    add_share relaxed $RELAXED "holdfast:durability = relaxed
        $(grep '^vfs objects' $CONF)"
    cp $CONF $TMP/usual.conf
}

# A logger, a cron job and a backup. They note on the local disk what the storage has acknowledged.
start_other_programs() {
    export STORAGE TMP
    setsid bash -c 'exec 3>>$STORAGE/log
        for n in {1..9999}; do
            echo $n >&3 && echo $n >>$TMP/logged
            mkdir -p $STORAGE/cron && echo $n >$STORAGE/cron/$n && echo $n >>$TMP/created
            names=$(ls $STORAGE) && test -z "$names" && echo "the backup is empty" >>$TMP/losses
            sleep 0.3
        done' >>$TMP/errors 2>&1 &
    until test -e $TMP/created; do sleep 0.1; done
}

errors_of_other_programs() { head -n 3 $TMP/errors; }

losses_of_other_programs() {
    logged=$(cat $TMP/logged)
    created=$(cat $TMP/created)
    cat $STORAGE/cron/* >$TMP/found || true
    echo "$logged" | grep -vxFf $STORAGE/log 2>&1 || true
    echo "$created" | grep -vxFf $TMP/found || true
    cat $TMP/losses 2>/dev/null || true
}

# The kernel reuses the ids of mounts, so the first mount has an option that /etc/fstab lacks.
count_first_mounts() { grep -c " $STORAGE [^ ]*nodiratime" /proc/self/mountinfo || true; }

# Only `monitor` is passed on, because at its start CTDB's script kills the smbds of all machines.
monitor_samba() {
    hook 'test $1 != monitor || exec /usr/share/ctdb/events/legacy/50.samba.script monitor'
    mv $HOOKS/hook $CTDB_BASE/events/legacy/50.samba.script
}

stop_ctdbd() { rm -f $CTDB_BASE/events/legacy/50.samba.script; ctdb shutdown || true; }

restore() {
    storage_works
    rm -rf $HOOKS
    cmp -s $TMP/usual.conf $CONF || { cp $TMP/usual.conf $CONF.new; mv $CONF.new $CONF; reload; }
    touch $TMP/afterwards
    eval "$(tac $TMP/afterwards)"
    rm $TMP/afterwards
}
