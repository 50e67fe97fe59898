//! An edit of `smb.conf` that `testparm` has tried on a copy, and that can be taken back.

use std::fs;
use std::os::unix::net::UnixListener;
use std::path::PathBuf;

use anyhow::{Context, ensure};
use samba::config::SambaConfig as SmbConf;
use smb_service::config::SambaConfig;

use super::{Line, text};

const SOCKET: &str = "ctdbd socket";

/// How many differences an error names.
const NAMED_MAX: usize = 5;

/// The content of an `smb.conf` before and after Holdfast's lines are added.
#[derive(Debug)]
pub struct Edit {
    /// The lines that are added.
    pub lines: Vec<Line>,
    /// What Samba makes of the edited file.
    pub result: SmbConf,
    path: PathBuf,
    before: Vec<u8>,
    after: Vec<u8>,
    /// The copy for the administrator, unless an earlier edit has made it.
    new_copy: Option<PathBuf>,
}

impl Edit {
    /// Tries `lines` on a copy of the file from which `conf` was read. Nothing is changed. A line that Samba
    /// can serve without is left out if the administrator has set its option.
    ///
    /// # Errors
    ///
    /// Fails if another line would have no effect, or if the edit would change any other option or share.
    pub fn tried(samba: &SambaConfig, conf: &SmbConf, mut lines: Vec<Line>) -> anyhow::Result<Self> {
        let path = samba.smb_conf.clone();
        let file = path.display();
        let before = fs::read(&path).with_context(|| format!("cannot read {file}"))?;
        let uses_registry = conf.global("config backend") == "registry";
        let edited = |lines: &[Line]| {
            let last = if uses_registry && !lines.is_empty() { &through_include()[..] } else { &[] };
            text::with_last(&text::with_first(&before, lines), last)
        };

        let dir = tempfile::tempdir().context("cannot make a directory for a copy of smb.conf")?;
        let mut tried = lines.clone();
        // `clusterd` does not run yet, and Samba opens no registry unless its socket exists.
        if let Some(line) = tried.iter_mut().find(|line| line.option == SOCKET) {
            let socket = dir.path().join("socket");
            UnixListener::bind(&socket).with_context(|| format!("cannot create {}", socket.display()))?;
            line.value = socket.to_string_lossy().into_owned();
        }
        let copy = dir.path().join("smb.conf");
        fs::write(&copy, edited(&tried)).with_context(|| format!("cannot write {}", copy.display()))?;
        let read = if conf.clustering.is_some() { SmbConf::read } else { SmbConf::read_with_local_registry };
        let result = read(&samba.testparm, &copy)
            .with_context(|| format!("{file} would not work with the lines that Holdfast needs"))?;

        let mut conflicts = Vec::new();
        for line in tried.iter().filter(|line| !line.is_in_effect(&result)) {
            lines.retain(|kept| kept.option != line.option);
            if !line.is_optional() {
                conflicts.push(format!("\"{} = {}\"", line.option, result.global(&line.option)));
            }
        }
        ensure!(
            conflicts.is_empty(),
            "{file}, a file that it includes, or the registry has {}. Holdfast needs another value, and overrides no line of yours: remove that setting, and repeat the command",
            conflicts.join(" and ")
        );
        let differences = conf.differences(&result, &Vec::from_iter(lines.iter().map(|line| &*line.option)));
        ensure!(
            differences.is_empty(),
            "the lines that Holdfast needs in {file} would also change {}: {}",
            differences[..differences.len().min(NAMED_MAX)].join(", "),
            if uses_registry {
                "remove the lines that Samba ignores now because of \"config backend = registry\""
            } else {
                "remove what depends on those lines, such as an include with %L"
            }
        );
        let after = edited(&lines);
        if uses_registry && !lines.is_empty() {
            lines.extend(through_include());
        }
        let new_copy = Some(path.with_added_extension("before-holdfast")).filter(|copy| !copy.exists());
        Ok(Self { lines, result, path, before, after, new_copy })
    }

    /// Checks that [`Self::apply`] would be allowed to replace the file.
    ///
    /// # Errors
    ///
    /// Fails if the file or its directory is read-only.
    pub fn check_writable(&self) -> anyhow::Result<()> {
        let check = || {
            let target = self.path.canonicalize()?;
            fs::File::options().write(true).open(&target)?;
            tempfile::tempfile_in(target.parent().unwrap_or(&target)).map(drop)
        };
        check().with_context(|| format!("cannot change {}", self.path.display()))
    }

    /// Changes the file, and keeps a copy of the old one.
    ///
    /// # Errors
    ///
    /// Fails if the file has changed since the edit was tried, or cannot be written.
    pub fn apply(&self) -> anyhow::Result<()> {
        let apply = || {
            ensure!(fs::read(&self.path)? == self.before, "it was edited while this command ran");
            if let Some(copy) = &self.new_copy {
                fs::copy(&self.path, copy)?;
            }
            Ok(support::files::rewrite(&self.path, &self.after)?)
        };
        apply().with_context(|| format!("cannot change {}", self.path.display()))
    }

    /// Takes [`Self::apply`] back, even if that has failed.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be written, or has both Holdfast's lines and a later edit.
    pub fn undo(&self) -> anyhow::Result<()> {
        let undo = || {
            let now = fs::read(&self.path)?;
            let copy = self.new_copy.as_ref().filter(|copy| copy.exists());
            if now == self.after {
                support::files::rewrite(&self.path, &self.before)?;
            } else {
                let is_added = |line: &Line| String::from_utf8_lossy(&now).contains(&line.to_string());
                ensure!(now == self.before || !self.lines.iter().any(is_added), "it was edited since");
            }
            Ok(copy.map_or(Ok(()), fs::remove_file)?)
        };
        undo().with_context(|| format!("cannot remove Holdfast's lines from {}", self.path.display()))
    }
}

/// With `config backend = registry`, Samba forgets the whole file, and so cannot know that the registry is in
/// a cluster. These lines make it read the same registry after the file instead.
fn through_include() -> [Line; 2] {
    let cost = "Samba reads the same options and shares from its registry, but after the lines above.";
    [Line::new("config backend", "file", cost), Line::new("include", "registry", cost)]
}
