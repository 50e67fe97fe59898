//! Tries each row of the README's table "What survives".

use futures::future::join_all;

use crate::data_safety::scene::{Mode, Scene, Visitor};
use crate::prelude::*;

/// The handles that the client of a row holds at the death.
type Held = Vec<(Visitor, Opened)>;

/// Lets `holder` acknowledge its lease breaks while `colleague` runs.
async fn breaking<T>(holder: &Visitor, colleague: impl Future<Output = T>) -> T {
    let mut breaks = holder.tree.session().breaks();
    let acknowledge = async {
        while let Some(Break::Lease { key, new, .. }) = breaks.next(wait::LIMIT).await {
            holder.tree.acknowledge_lease_break(key, new).await.unwrap();
        }
        std::future::pending().await
    };
    tokio::select! { result = colleague => result, never = acknowledge => never }
}

/// Sets up what the row with this text describes.
async fn hold(scene: &Scene, row: &str, is_persistent: bool) -> Held {
    let durable =
        |request: CreateRequest| if is_persistent { request.persistent() } else { request.durable_v2() };
    let request = durable(CreateRequest::durable_v2_with_lease(row));
    let (one, other) = (scene.client().await, scene.client().await);
    let first = match row {
        "A directory" => {
            durable(CreateRequest { options: CreateOptions::DIRECTORY_FILE, ..CreateRequest::new(row) })
        }
        "The owner file of Excel" => {
            CreateRequest { options: CreateOptions::DELETE_ON_CLOSE, ..request.clone() }
        }
        "A document that a colleague has tried to edit" => {
            CreateRequest { share_access: ShareAccess::READ, ..request.clone() }
        }
        _ => request.clone(),
    };
    let first = one.tree.create(first).await.unwrap();
    let of_colleague = || other.tree.create(durable(CreateRequest::durable_v2_with_lease(row)));
    let second = match row {
        "A document" | "A directory" | "The owner file of Excel" => None,
        "A file that is open twice" | "A file that is locked through a second handle, as on macOS" => {
            Some((one.clone(), one.durable(durable(request)).await))
        }
        "A program that two PCs run" | "A database with two writers" => {
            Some((other.clone(), breaking(&one, of_colleague()).await.unwrap()))
        }
        "A document that a colleague has tried to edit" => {
            assert_refused(breaking(&one, of_colleague()).await, NtStatus::SHARING_VIOLATION);
            None
        }
        _ => panic!("the README has a row that is not tried: {row}"),
    };
    if let Some((_, open)) = second.as_ref().filter(|_| row.contains("locked") || row.contains("database")) {
        breaking(&one, open.lock(&[LockElement::exclusive(0, 1)])).await.unwrap();
    }
    [(one, first)].into_iter().chain(second).collect()
}

async fn check_column(options: ClusterOptions, heading: &str, is_persistent: bool) {
    let readme = fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("../../README.md")).unwrap();
    let table = readme
        .lines()
        .skip_while(|line| !line.starts_with("| What is open"))
        .take_while(|line| !line.is_empty());
    let table = Vec::from_iter(table.map(|line| Vec::from_iter(line.split('|').skip(1).map(str::trim))));
    let column = table[0].iter().position(|cell| cell.contains(heading)).expect("the table has the column");
    let written = Vec::from_iter(table[2..].iter().map(|row| (row[0], row[column])));
    assert!(!written.is_empty());

    let mut scene = Scene::start_with(Mode::Strict, options).await;
    let held = join_all(written.iter().map(|(row, _)| hold(&scene, row, is_persistent))).await;
    scene.fail([]).await;
    let mut found = Vec::new();
    let mut returned = Vec::new();
    for ((row, _), handles) in written.iter().zip(held) {
        let mut survives = true;
        for (client, open) in handles {
            let client = scene.again(&client).await;
            survives &= open.is_durable() && client.tree.create(open.reconnect_request()).await.is_ok();
            returned.push(client);
        }
        found.push((*row, if survives { "survives" } else { "lost" }));
    }
    assert_eq!(found, written, "{heading}");
}

#[test(EverySamba, Long)]
async fn the_readme_says_which_durable_handles_survive() {
    check_column(pair(), &format!("4.{}", samba().release().0), false).await;
}

#[test(SambaVersion("4.25"))]
async fn the_readme_says_which_persistent_handles_survive() {
    let mut options = all_active();
    options.smbd = options.smbd.continuously_available();
    check_column(options, "persistent", true).await;
}
