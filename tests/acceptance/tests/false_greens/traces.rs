//! A rehearsal must not look as if the handle's user had logged on.

use super::damages::Site;
use crate::prelude::*;

/// A script that makes a node write a line to its `smbd` log whenever Samba calls PAM, creates a security
/// token, or accesses the share.
///
/// The PAM configuration marks `pam_exec` as `optional`, because the module can fail spuriously. It reports
/// an error if the SIGCHLD handler of `smbd` reaps the module's child process before the module does.
const RECORD_LOGONS: &str = r#"
    printf '#!/bin/sh\necho "traced $1" >>%s\n' $TMP/log >$TMP/trace; chmod 755 $TMP/trace
    mkdir $TMP/pam.d; cp -rL /etc/pam.d/. $TMP/pam.d; mount --bind $TMP/pam.d /etc/pam.d
    echo "account optional pam_exec.so $TMP/trace PAM" >$TMP/pam.d/samba
    echo "account required pam_permit.so" >>$TMP/pam.d/samba
    echo "session required pam_permit.so" >>$TMP/pam.d/samba
    global obey pam restrictions = yes
    global log nt token command = $TMP/trace %s
    share vfs objects = full_audit
    global full_audit:prefix = traced access
    global full_audit:success = connect openat
    global full_audit:failure = none
    global full_audit:syslog = no
    global log level = 1"#;

/// The control is the first node, where the user really logs on.
#[test(Samba, VfsModules, Networks, Long)]
fn a_rehearsal_leaves_no_trace() {
    in_network(async {
        let mut site = Site::start(separate()).await;
        for node in 0..3 {
            site.sh(node, RECORD_LOGONS);
        }
        let _client = site.client().await;
        // Deny the user write access on the spare node. The resulting finding proves that a rehearsal there
        // has entered the share as that user.
        site.sh(1, "share read list = daemon");
        site.until_finding("its user may not write").await;

        let [serving, spare] = [0, 1].map(|node| site.sh(node, "cat $TMP/log"));
        let user = site.sh(0, "pdbedit -s $CONF -v daemon | sed -n 's/^User SID: *//p'");
        for trace in ["traced PAM", "traced access", &format!("traced {}", user.trim())] {
            assert!(serving.contains(trace), "{trace}: {serving}");
            assert!(!spare.contains(trace), "{trace}: {spare}");
        }
    });
}
