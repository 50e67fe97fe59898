//! Several users of one machine, as on a terminal server. Their sessions have the same ClientGuid, so one
//! process of `smbd` serves all of them.

use crate::prelude::*;

/// How often one user loses the connection while the others work.
const TIMES: usize = 5;

/// A user of the machine.
struct User {
    client: Client,
    session: Session,
    open: Opened,
}

/// Returns options that admit users without an account as guests.
fn options() -> SmbdOptions {
    let option = |name: &str, value: &str| vec![(name.to_owned(), value.to_owned())];
    SmbdOptions {
        global_options: option("map to guest", "Bad User"),
        share_options: option("guest ok", "yes"),
        ..SmbdOptions::default()
    }
}

/// Two users with accounts and a guest open a file each.
async fn come(site: &SambaSite, smbd: &Smbd) -> Vec<User> {
    let machine = Client::new(site.credentials());
    let mut users = Vec::new();
    for credentials in site.users().chain([Credentials::new("visitor", "")]) {
        let client = Client { credentials, ..machine.clone() };
        let (session, share) = smbd.connect(&client).await.unwrap();
        let request = CreateRequest::durable_v2_with_lease(format!("of {}", client.credentials.user));
        let open = share.create(CreateRequest { system: ClientSystem::Windows, ..request }).await.unwrap();
        assert!(open.is_durable(), "{open:?}");
        open.lock(&[LockElement::exclusive(0, 1)]).await.unwrap();
        users.push(User { client, session, open });
    }
    let processes = users.iter().map(|user| smbd.child_of(user.session.client_address()).unwrap());
    let mut processes: Vec<_> = processes.collect();
    processes.dedup();
    assert_eq!(processes.len(), 1, "one process serves all of them");
    users
}

/// Each user in turn loses the connection and comes back to the same node.
async fn lose_connections(users: &mut [User], smbd: &Smbd) {
    for time in 0..TIMES {
        let number = time % users.len();
        let user = &mut users[number];
        user.session.drop_connection().await;
        let (session, share) = smbd.connect(&user.client).await.unwrap();
        user.open = reclaim(&share, &user.open).await.unwrap();
        user.session = session;
        for user in &*users {
            user.open.write(1, b"mine").await.unwrap();
        }
    }
}

#[test(EverySamba, Root)]
async fn all_users_of_a_machine_have_their_opens_back() {
    let cluster = ClusterOptions { users: 2, ..pair() };
    let mut cluster = Cluster::start(ClusterOptions { smbd: options(), ..cluster }).await.unwrap();
    let mut users = come(&cluster.site(), cluster.smbd(0)).await;
    lose_connections(&mut users, cluster.smbd(0)).await;
    cluster.kill(0).unwrap();

    for user in &users {
        let (_session, share) = cluster.smbd(1).connect(&user.client).await.unwrap();
        let open = reclaim(&share, &user.open).await.unwrap();
        open.lock(&[LockElement::unlock(0, 1)]).await.unwrap();
    }
}

/// The control: a single smbd without Holdfast.
#[test(EverySamba, Root)]
async fn without_holdfast_all_users_of_a_machine_reclaim_their_opens_after_a_lost_connection() {
    let site = SambaSite::with_users(samba(), 2).unwrap();
    let mut smbd = site.smbd("alone", options().without_posix_locking()).unwrap();
    smbd.start().await.unwrap();
    let mut users = come(&site, &smbd).await;
    lose_connections(&mut users, &smbd).await;
}
