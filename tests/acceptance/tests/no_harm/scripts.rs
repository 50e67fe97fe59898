//! Checks that Holdfast does not affect the scripts that `smbd` runs, and that the self-fence also kills
//! child processes that write to files.

use std::collections::BTreeSet;

use futures::{StreamExt, stream};

use crate::{data_safety::scene::NEW, prelude::*};

/// C source for a library that records the threads, timers and descriptors of an `smbd` child process just
/// before the child calls exec. The exec would remove them. The library passes this information to the new
/// program in the environment.
const WITNESS: &str = r#"
#define _GNU_SOURCE
#include <fcntl.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <unistd.h>

static void testify(void) {
    char text[100], timers[100];
    struct stat tasks;
    int high = 0, fd = open("/proc/self/timers", O_RDONLY);
    int has_timer = fd >= 0 && read(fd, timers, sizeof timers) > 0;
    close(fd);
    stat("/proc/self/task", &tasks);
    for (fd = 500; fd < 600; fd++) high += fcntl(fd, F_GETFD) != -1;
    snprintf(text, sizeof text, "threads=%d,timer=%d,high=%d", (int)tasks.st_nlink - 2, has_timer, high);
    setenv("BEFORE_EXEC", text, 1);
}

int execv(const char *path, char *const arguments[]) {
    testify();
    return execve(path, arguments, environ);
}

int execl(const char *path, const char *first, ...) {
    char *arguments[16] = {(char *)first};
    va_list rest;
    va_start(rest, first);
    for (int at = 1; (arguments[at] = va_arg(rest, char *)); at++) {}
    va_end(rest);
    return execv(path, arguments);
}
"#;

/// A script that appends a line to the file `seen`, describing the script's own process. The line includes
/// the number of event-loop descriptors, to check that the shim leaks none. When the script is installed
/// under the name `map`, it runs at every logon. In that case it leaves out the details for which it would
/// have to start other programs.
const SCRIPT: &str = r#"
name=${0##*/}
if test $name = map; then echo "map $BEFORE_EXEC" >>${0%/*}/seen; exit; fi
signals=$(grep SigBlk /proc/self/status)
scheduling=$(cut -d' ' -f19,40,41 /proc/self/stat)
events=events:$(ls -l /proc/self/fd | grep -c 'anon_inode:')
environment=$(env | grep -e ^HOLDFAST_.*_DIR -e ^LD_PRELOAD | sort | tr '\n' ' ')
library=library:$(grep -c libholdfast /proc/self/maps)
echo "$name $BEFORE_EXEC $signals $scheduling $events $library $environment" >>${0%/*}/seen
test $name != dfree || echo 1000 500
"#;

/// Starts a server, makes it run its scripts, and returns the distinct lines that they have recorded.
async fn run_scripts(options: ClusterOptions, dir: &Path, logons: usize) -> BTreeSet<String> {
    let seen = dir.join("seen");
    make_file(&seen, "");
    let cluster = Cluster::start(options).await.unwrap();
    let log_before = cluster.sidecar_log(0).len();

    let log_on = async |_| Client::new(cluster.credentials()).connect(cluster.smb_address(0)).await.map(drop);
    let results: Vec<_> = stream::iter(0..logons).map(log_on).buffer_unordered(4).collect().await;
    let failed: Vec<_> = results.into_iter().filter_map(Result::err).collect();
    assert!(failed.is_empty(), "{failed:?}");

    // Write to a durable open first, so that the remaining scripts are started by an `smbd` process that is
    // connected to the sidecar and has synced a file.
    let (_session, share) = cluster.connect(&Client::new(cluster.credentials()), 0).await.unwrap();
    let open = share.create(CreateRequest::durable_v2_with_lease("file")).await.unwrap();
    open.write(0, NEW).await.unwrap();
    open.query_free_space().await.unwrap();
    open.close().await.unwrap();
    share.disconnect().await.unwrap();

    let log = cluster.sidecar_log(0).split_off(log_before);
    let warnings: Vec<_> =
        log.lines().filter(|line| line.contains("WARN") && line.contains("smbd")).collect();
    assert_eq!(warnings, [""; 0]);
    let seen = fs::read_to_string(seen).unwrap();
    assert!(seen.lines().filter(|line| line.starts_with("map ")).count() >= logons, "{seen}");
    seen.lines().map(str::to_owned).collect()
}

#[test(EverySamba, Long)]
async fn a_script_of_smbd_has_the_same_process_as_without_holdfast() {
    compare_scripts(8).await;
}

/// This is a regression test: when the shim started a thread in each child, about one logon in forty failed.
#[test(Samba, Manual)]
async fn hundreds_of_logons_with_a_script_succeed() {
    compare_scripts(300).await;
}

async fn compare_scripts(logons: usize) {
    let witness = Preload::compile(WITNESS).unwrap();
    let dir = tempfile::tempdir().unwrap();
    set_mode(dir.path(), 0o755);
    let command = |name: &str| {
        let script = dir.path().join(name);
        write_program(&script, SCRIPT);
        script.display().to_string()
    };
    let mut options = separate()
        .with_preload(&witness)
        .with_share_option("root preexec", &command("root-preexec"))
        .with_share_option("preexec", &command("preexec"))
        .with_share_option("postexec", &command("postexec"))
        .with_share_option("dfree command", &command("dfree"));
    options.smbd.global_options.push(("username map script".to_owned(), command("map")));

    let plain =
        run_scripts(ClusterOptions { nodes: 1, ..options.clone().unprotected() }, dir.path(), logons).await;
    let protected = run_scripts(options, dir.path(), logons).await;

    let starts: Vec<_> =
        plain.iter().map(|line| line.split(' ').take(2).collect::<Vec<_>>().join(" ")).collect();
    let scripts = ["dfree", "map", "postexec", "preexec", "root-preexec"];
    assert_eq!(starts, scripts.map(|name| format!("{name} threads=1,timer=0,high=0")), "{plain:#?}");
    assert_eq!(protected, plain);
}

/// Both the child and the sidecar are stopped, so only the child's own kernel timer can kill it.
#[test(EverySamba, VfsModules, Ci)]
async fn a_child_that_writes_for_its_parent_ends_with_the_lease() {
    let options = separate().with_share_option("vfs objects", "aio_fork");
    let mut cluster = Cluster::start(options).await.unwrap();
    let client = Client { request_timeout: Duration::from_secs(30), ..Client::new(cluster.credentials()) };
    let (session, share) = cluster.connect(&client, 0).await.unwrap();
    share.create(CreateRequest::new("file")).await.unwrap().write(0, NEW).await.unwrap();
    let parent = cluster.smbd(0).child_of(session.client_address()).unwrap();
    let stat_of = |pid: i32| fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    let is_child =
        |pid: &i32| stat_of(*pid).rsplit(") ").next().unwrap().split(' ').nth(1) == Some(&parent.to_string());
    let writer = cluster.smbd(0).processes().into_iter().find(is_child).expect("aio_fork has a child");

    kill(Pid::from_raw(writer), Signal::SIGSTOP).unwrap();
    cluster.pause_sidecar(0);

    let has_ended = async || stat_of(writer).is_empty() || stat_of(writer).contains(") Z ");
    wait::until!(has_ended().await, "the end of the child");
    cluster.kill(0).unwrap();
}
