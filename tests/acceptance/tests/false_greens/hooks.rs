//! An `smbd` that does not call all functions of the shim.

use super::until_red;
use crate::prelude::*;

/// A library that routes the calls of one function directly to Samba, bypassing the shim. Binding the calls
/// at link time has the same effect.
fn bypass(function: &str) -> Preload {
    let source = format!(
        r#"#define _GNU_SOURCE
        #include <dlfcn.h>
        typedef long function(long, long, long, long, long, long);
        long {function}(long a, long b, long c, long d, long e, long f) {{
            Dl_info caller;
            dladdr(__builtin_return_address(0), &caller);
            static function *real;
            if (!real) real = dlsym(dlopen(caller.dli_fname, RTLD_LAZY | RTLD_NOLOAD), "{function}");
            return real(a, b, c, d, e, f);
        }}"#
    );
    Preload::compile(&source).unwrap()
}

/// The test bypasses two of the shim's hooks in turn. If the hook for `lp_vfs_objects` is bypassed, `smbd`
/// does not load Holdfast's VFS module. The second hook, `ndr_pull_vfs_default_durable_cookie`, decodes the
/// durable cookie, and is needed only for a reclaim.
#[test(Samba, Long)]
async fn an_unbound_hook_is_shown_before_the_first_client_and_costs_durability_but_no_service() {
    let mut cluster = Cluster::start(pair()).await.unwrap();
    let usual = cluster.smbd_mut(0).replace_env(Vec::new());
    let is_durable = async |cluster: &Cluster, name: &str| {
        let (session, share) = cluster.connect(&Client::new(cluster.credentials()), 0).await.unwrap();
        let open = share.create(CreateRequest::durable_v2_with_lease(name)).await.unwrap();
        let is_durable = open.is_durable();
        open.write(0, b"data").await.unwrap();
        open.close().await.unwrap();
        session.logoff().await.unwrap();
        is_durable
    };
    for hook in ["lp_vfs_objects", "ndr_pull_vfs_default_durable_cookie"] {
        let library = bypass(hook);
        cluster.smbd_mut(0).replace_env([vec![library.variable()], usual.clone()].concat());
        cluster.restart_smbd(0).await.unwrap();
        until_red(&mut cluster, 1, &[&format!("node 1: smbd does not call {hook} of")]).await;
        assert_eq!(http_get(&cluster, 0, "/readyz").await.0, 200);
        assert!(!is_durable(&cluster, hook).await, "{hook}");
    }

    // The control: with all hooks in place, opens are durable. The sidecar is restarted too, which clears its
    // warning about the earlier opens.
    cluster.smbd_mut(0).replace_env(usual);
    cluster.kill(0).unwrap();
    cluster.start_node(0).await.unwrap();
    cluster.wait_for_protection(1).await.unwrap();
    assert!(is_durable(&cluster, "bound").await);
}
