//! The SMB client of the Linux kernel, with real programs. `chaos --programs` runs all of them for longer.

use harness::machines::Machine;
use programs::linux::programs::{Options, Program, Report, run};
use programs::linux::{Fault, Guest, Kernel, MOUNT_OPTIONS, Service};

use crate::data_safety::held_responses::{SLOW, controlled_syncs};
use crate::moved_addresses::at_all_addresses;
use crate::prelude::*;

async fn run_through(
    programs: &[Program],
    faults: &[Fault],
    cluster: ClusterOptions,
    kernel: Kernel,
    mount_options: &str,
) -> Report {
    let evidence = tempfile::tempdir().unwrap();
    let options = Options {
        cluster,
        kernel,
        mount_options: mount_options.to_owned(),
        programs: programs.to_vec(),
        faults: faults.to_vec(),
        evidence: evidence.path().to_owned(),
    };
    run(options).await.unwrap()
}

#[test(Samba, Ext4, Linux("current"), Ci, Alone)]
fn with_the_documented_options_sqlite_and_an_idle_client_go_on_after_a_power_cut() {
    assert!(fs::read_to_string("../../docs/operating/clients.md").unwrap().contains(MOUNT_OPTIONS));
    in_network(async {
        let report =
            run_through(&[Program::Sqlite], &[Fault::PowerCut], separate(), Kernel::Current, MOUNT_OPTIONS)
                .await;
        assert!(report.all_kept() && report.granted_reclaims() >= 3, "{report}");
    });
}

#[test(EverySamba, Ext4, Linux("old"), Manual)]
fn an_idle_client_with_an_old_kernel_keeps_its_lock_in_a_death_and_in_a_drain() {
    in_network(async {
        let faults = [Fault::Death, Fault::Drain];
        let report = run_through(&[Program::Sqlite], &faults, all_active(), Kernel::Old, MOUNT_OPTIONS).await;
        assert!(report.all_kept(), "{report}");
    });
}

fn default_mount_keeps_its_lock_and_a_true_cache(kernel: Kernel) {
    in_network(async {
        let report =
            run_through(&[], &[Fault::Pause, Fault::Drain, Fault::Death], separate(), kernel, "").await;
        assert!(report.all_kept() && report.granted_reclaims() >= 6, "{report}");
    });
}

#[test(EverySamba, Ext4, Linux("old"), Long)]
fn a_default_mount_of_an_old_kernel_keeps_its_lock_in_a_pause_a_drain_and_a_death() {
    default_mount_keeps_its_lock_and_a_true_cache(Kernel::Old);
}

#[test(EverySamba, Ext4, Linux("current"), Long)]
fn a_default_mount_of_a_current_kernel_keeps_its_lock_in_a_pause_a_drain_and_a_death() {
    default_mount_keeps_its_lock_and_a_true_cache(Kernel::Current);
}

#[test(Samba, Long)]
async fn other_clients_are_told_the_same_capabilities_of_a_share_as_by_plain_samba() {
    let mut told = Vec::new();
    for options in separate().plain_and_protected() {
        let cluster = Cluster::start(options).await.unwrap();
        told.push(new_client(&cluster, 0).await.2.capabilities());
    }
    assert_eq!(told[0], told[1]);
}

#[test(Samba, Ctdb, Ext4, Linux("current"), Manual)]
fn with_ctdb_or_with_nopersistenthandles_an_idle_client_loses_its_lock_and_keeps_a_stale_cache() {
    for (cluster, mount_options) in [(with_ctdb().unprotected(), ""), (separate(), "nopersistenthandles")] {
        in_network(async {
            let report = run_through(&[], &[Fault::Drain], cluster, Kernel::Current, mount_options).await;
            assert_eq!(report.silent_losses.len(), 2, "{report}");
        });
    }
}

/// The Linux client keeps a file's handle cached for a while after a program has closed the file. With the
/// mount option `nopersistenthandles`, it abandons these cached handles at a reconnect, and does not tell the
/// server.
#[test(EverySamba, Ext4, Linux("old"))]
fn files_that_were_saved_before_a_death_can_be_renamed_and_opened_and_none_counts_as_lost() {
    in_network(async {
        let mut service = Service::start(separate()).await.unwrap();
        service.cluster.wait_for_version(statedb::ClusterVersion::NEWEST).await.unwrap();
        let mut guest = Guest::boot(Kernel::Old).await.unwrap();
        let mount = service.mount(&mut guest, "nopersistenthandles,closetimeo=30").await.unwrap().path;
        guest
            .sh(&format!(
                "cd {mount}; mkdir before; echo one >saved; echo two >before/saved; echo three >shared"
            ))
            .await
            .unwrap();

        let dead = service.inject(Fault::Death).await.unwrap();

        wait::until!(guest.sh(&format!("stat -f {mount}")).await, "the reconnect");
        let read = guest
            .sh(&format!("cd {mount}; mv saved renamed; mv before after; cat renamed after/saved"))
            .await;
        assert_eq!(read.unwrap(), "one\ntwo");
        let colleague = service.mount(&mut guest, "").await.unwrap().path;
        assert_eq!(
            guest.sh(&format!("cat {colleague}/shared")).await.unwrap(),
            "three",
            "it is not reserved"
        );
        let failover =
            service.cluster.wait_for_failover((dead + 1) % 3, |failover| failover.purged > 0).await;
        assert_eq!(failover.unwrap().lost, 0);
    });
}

/// Each of 32 programs saves one file after the other, and prints its name when the rename has returned. It
/// stops at its first error, because the kernel does not repeat every request.
#[test(Samba, Ext4, Linux("current"), Long)]
fn what_was_saved_through_two_signed_or_encrypted_channels_survives_a_power_cut() {
    // The kernel reports a failed WRITE when the file is closed. Unlike the shell, `dd` notices that.
    const SAVE: &str = "n=0; while [ ! -e stop ] && n=$((n + 1)) && echo $p-$n | dd status=none of=$p.new \
                        && mv $p.new $p-$n; do echo $p-$n; done";
    let syncs = controlled_syncs(5 * SLOW);
    for protection in ["sign", "seal"] {
        in_network(async {
            let mut options = separate().with_preload(&syncs);
            let interfaces = format!("eth0 \"{}/24;capability=RSS\"", Machine::free_address());
            options.smbd.global_options.push(("interfaces".to_owned(), interfaces));
            let mut service = Service::start(options).await.unwrap();
            let mut guest = Guest::boot(Kernel::Current).await.unwrap();
            let options = format!("{MOUNT_OPTIONS},{protection},multichannel,max_channels=2");
            let mount = service.mount(&mut guest, &options).await.unwrap().path;
            let channels = "grep 'Extra Channels: 1' /proc/fs/cifs/DebugData";
            wait::until!(guest.sh(channels).await, "the second channel");
            let share = service.cluster.site().share_dir();

            let save = format!("cd {mount}; for p in $(seq 32); do ({SAVE}) 2>/dev/null & done; wait");
            let fail = async {
                wait::until!(fs::read_dir(&share).unwrap().count() > 100, "some files");
                service.inject(Fault::PowerCut).await.unwrap();
                make_file(&share.join("stop"), b"");
            };
            let (saved, ()) = tokio::join!(guest.sh(&save), fail);

            let saved = saved.unwrap();
            assert!(saved.lines().count() >= 32, "{saved}");
            for name in saved.lines() {
                assert_eq!(
                    fs::read_to_string(share.join(name)).ok(),
                    Some(format!("{name}\n")),
                    "{protection}"
                );
            }
        });
    }
}

/// As behind a Kubernetes Service, nothing tells the idle client of the death until the test lets it know.
fn a_late_client_keeps_its_lock_and_a_true_cache(options: ClusterOptions) {
    on_machines(3, async |machines| {
        let options = ClusterOptions { smbd: at_all_addresses(), ..options.on(machines) };
        let mut cluster = Cluster::start(options.with_time_for_sidecars()).await.unwrap();
        cluster.wait_for_version(statedb::ClusterVersion::NEWEST).await.unwrap();
        let (address, credentials) = (Machine::free_address(), cluster.credentials());
        machines[0].add_address(address);
        let mut guest = Guest::boot(Kernel::Current).await.unwrap();
        let mount = guest.mount(address, &credentials, "").await.unwrap().path;
        let mut program = guest.process().await.unwrap();
        program.run(&format!("idle = IdleClient('{mount}', 'idle')")).await.unwrap();
        let (_, _session, share) = new_client(&cluster, 0).await;
        share.create(CreateRequest::durable_v2_with_lease("of another system")).await.unwrap();

        machines[0].unplug();
        cluster.kill(0).unwrap();
        machines[0].remove_address(address);
        let (_, _session, share) = new_client(&cluster, 1).await;
        // The rival keeps trying, so that one of its opens is waiting when the client comes back.
        let rival = async {
            let open = wait::until!(share.create(CreateRequest::new("idle.locked")).await, "the file");
            open.lock(&[LockElement::exclusive(0, 1)]).await
        };
        let comeback = async {
            let (_, _session, share) = new_client(&cluster, 1).await;
            share.create(CreateRequest::new("of another system")).await.unwrap();
            let refusal = share.create(CreateRequest::new("idle.cached")).await.err();
            machines[1].add_address(address);
            guest.sh(&format!("ip neighbour flush to {address}")).await.unwrap();
            wait::until!(guest.sh(&format!("stat -f {mount}")).await, "the reconnect");
            refusal.and_then(|error| error.status())
        };
        let (lock, refusal) = tokio::join!(rival, comeback);

        assert!(lock.is_err(), "two clients have the lock");
        assert_eq!(refusal, Some(NtStatus::FILE_NOT_AVAILABLE));
        let colleague = guest.mount(address, &credentials, "").await.unwrap().path;
        assert_eq!(program.run(&format!("idle.losses('{colleague}')")).await.unwrap().to_string(), "[]");
    });
}

#[test(Samba, Networks, Linux("current"), Long)]
fn a_late_client_of_separate_servers_keeps_its_lock_and_a_true_cache() {
    a_late_client_keeps_its_lock_and_a_true_cache(separate());
}

#[test(Samba, Networks, Linux("current"), Long)]
fn a_late_client_of_a_samba_cluster_keeps_its_lock_and_a_true_cache() {
    a_late_client_keeps_its_lock_and_a_true_cache(all_active());
}
