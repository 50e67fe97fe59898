//! Storage that is late, or has another clock. These need no cluster file system.

use harness::preload::Preload;

use super::*;
use crate::moved_addresses::write_program;

/// The control is `failover::orphans::an_orphan_expires_at_its_deadline`.
#[test(Samba, Long)]
async fn no_handle_expires_while_its_client_waits_for_a_failing_hook_which_is_a_warning() {
    let (mut cluster, timeout) = (Cluster::start(separate()).await.unwrap(), Duration::from_secs(8));
    let (client, hook) = (Client::new(cluster.credentials()), cluster.hooks_dir(1).join("mount"));
    fs::create_dir(cluster.hooks_dir(1)).unwrap();
    write_program(&hook, "test $1 != takeover -o -e $0.works");
    let (_session, share) = cluster.connect(&client, 0).await.unwrap();
    let open =
        share.create(CreateRequest::durable_v2_with_lease("file").durable_v2_for(timeout)).await.unwrap();
    cluster.kill_smbd(0).unwrap();
    cluster.connect(&client, 1).await.expect_err("the storage does not come");
    let warns =
        |status: &StatusResponse| status.warnings.concat().contains("mount takeover share` has failed");
    assert!(warns(&cluster.status(1).await.unwrap()));
    fs::write(hook.with_extension("works"), "").unwrap();
    let (_session, share) = cluster.connect(&client, 1).await.unwrap();
    reclaim(&share, &open).await.unwrap();
    cluster.wait_until("the end of the warning", 1, |status| !warns(status)).await.unwrap();
}

/// The file is old when it is opened, so it tells nothing about the storage's clock.
#[test(Samba, Long)]
async fn a_handle_that_is_being_written_survives_although_the_clock_of_smbd_is_five_minutes_off() {
    for seconds in [-300, 300] {
        let clock = Preload::compile(&format!(
            "#include <sys/syscall.h>\n#include <time.h>\n#include <unistd.h>
            int clock_gettime(clockid_t clock, struct timespec *time) {{
                int result = syscall(SYS_clock_gettime, clock, time);
                if (clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE) time->tv_sec += {seconds};
                return result;
            }}
            int gettimeofday(long *time, void *zone) {{
                int result = syscall(SYS_gettimeofday, time, zone);
                *time += {seconds};
                return result;
            }}"
        ));
        let mut options = separate();
        options.smbd.env.push(clock.as_ref().unwrap().variable());
        let mut cluster = Cluster::start(options).await.unwrap();
        let client = Client::new(cluster.credentials());
        let (_session, share) = cluster.connect(&client, 0).await.unwrap();
        share.create(CreateRequest::new("file")).await.unwrap().close().await.unwrap();
        wait::let_pass("more than an announcement", Duration::from_secs(1)).await;
        let open = share.create(CreateRequest::durable_v2_with_lease("file")).await.unwrap();
        open.write(0, NEWER).await.unwrap();
        cluster.kill_smbd(0).unwrap();
        let (_session, share) = cluster.connect(&client, 1).await.unwrap();
        reclaim(&share, &open).await.unwrap_or_else(|error| panic!("{seconds} s: {error:?}"));
    }
}
