//! Plays the trace of a NetBench run that comes with dbench, with the leases and durable handles that Windows
//! would ask for.

use std::{collections::HashMap, fs};

use anyhow::{Context, Result, bail, ensure};

use harness::smb_client::{
    AccessMask, CreateDisposition, CreateOptions, CreateRequest, Lease, LockElement, Opened, Tree, Visit,
};

const TRACE: &str = "/usr/share/dbench/client.txt";

/// The directory of the client in the trace.
const HOME: &str = r"\clients\client1";

/// How many lines are played. The trace repeats the work of its office programs after about this many.
const LINES: usize = 3600;

struct Player<'a> {
    share: &'a Tree,
    /// The opens, by their numbers in the trace.
    opens: HashMap<String, Opened>,
    /// Windows uses one lease for all opens of a file.
    leases: HashMap<String, Option<Lease>>,
}

/// Plays the trace in the directory `home`, which must exist.
pub(super) async fn play(share: &Tree, home: &str) -> Result<()> {
    let trace = fs::read_to_string(TRACE).with_context(|| format!("cannot read {TRACE}: install dbench"))?;
    let mut player = Player { share, opens: HashMap::new(), leases: HashMap::new() };
    for line in
        trace.lines().take(LINES).filter(|line| !["Deltree", "Mkdir"].iter().any(|it| line.starts_with(it)))
    {
        let line = line.replace(HOME, &format!(r"{home}\client"));
        let words = Vec::from_iter(line.split_whitespace().map(|word| word.trim_matches('"')));
        let result = player.play(&words).await;
        // The searches of the trace have patterns, but we list the whole directory.
        let is_expected =
            result.is_ok() == (words.last() == Some(&"NT_STATUS_OK")) || words[0] == "FIND_FIRST";
        ensure!(is_expected, "{line}: {result:?}");
    }
    for open in player.opens.values() {
        open.close().await?;
    }
    Ok(())
}

impl Player<'_> {
    async fn play(&mut self, words: &[&str]) -> Result<()> {
        let open = || self.opens.get(words[1]).context("no such handle");
        let visit = async |path: &str, desired_access, visit| {
            let (disposition, options) = (CreateDisposition::Open, CreateOptions::NONE);
            let request = CreateRequest { disposition, options, desired_access, ..CreateRequest::new(path) };
            self.share.visit(&request, &visit).await.map(drop)
        };
        match *words {
            ["NTCreateX", path, options, disposition, number, _] => {
                let open = self.create(path, options == "0x1", disposition).await?;
                self.opens.insert(number.to_owned(), open);
            }
            ["Close", number, _] => self.opens.remove(number).context("no such handle")?.close().await?,
            ["WriteX", _, at, len, ..] => drop(open()?.write(at.parse()?, &vec![1; len.parse()?]).await?),
            // The trace counts a read at the end of a file as a success.
            ["ReadX", _, _, _, "0", _] => drop(open()?.read(words[2].parse()?, words[3].parse()?).await),
            ["ReadX", _, at, len, ..] => drop(open()?.read(at.parse()?, len.parse()?).await?),
            ["Flush", ..] => open()?.flush().await?,
            ["LockX", _, at, len, _] => {
                open()?.lock(&[LockElement::exclusive(at.parse()?, len.parse()?)]).await?
            }
            ["UnlockX", _, at, len, _] => {
                open()?.lock(&[LockElement::unlock(at.parse()?, len.parse()?)]).await?
            }
            ["SET_FILE_INFORMATION", ..] => open()?.set_last_write_time(1_000_000_000).await?,
            ["QUERY_FILE_INFORMATION", ..] => open()?.query().await?,
            ["QUERY_FS_INFORMATION", ..] => visit("", AccessMask::READ_ATTRIBUTES, Visit::Query).await?,
            ["QUERY_PATH_INFORMATION", path, ..] => {
                visit(path, AccessMask::READ_ATTRIBUTES, Visit::Query).await?
            }
            ["FIND_FIRST", pattern, ..] => {
                visit(pattern.rsplit_once('\\').unwrap_or_default().0, AccessMask::READ_DATA, Visit::List)
                    .await?;
            }
            ["Unlink", path, ..] => {
                visit(path, AccessMask::DELETE, Visit::Delete).await?;
                self.leases.remove(path);
            }
            ["Rename", from, to, _] => {
                visit(from, AccessMask::DELETE, Visit::Rename(to.to_owned())).await?;
                self.leases.remove(from);
            }
            _ => bail!("an unknown operation"),
        }
        Ok(())
    }

    async fn create(&mut self, path: &str, is_directory: bool, disposition: &str) -> Result<Opened> {
        let disposition = match disposition {
            "0x1" => CreateDisposition::Open,
            "0x2" => CreateDisposition::Create,
            _ => CreateDisposition::OverwriteIf,
        };
        let mut request =
            CreateRequest { options: CreateOptions::DIRECTORY_FILE, ..CreateRequest::new(path) };
        if !is_directory {
            request =
                CreateRequest { options: CreateOptions::NONE, ..CreateRequest::durable_v2_with_lease(path) };
            request.lease = *self.leases.entry(path.to_owned()).or_insert(request.lease);
        }
        Ok(self.share.create(CreateRequest { disposition, ..request }).await?)
    }
}
