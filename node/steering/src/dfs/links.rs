//! The DFS links on disk: symbolic links such as `msdfs:files1\data,files2\data`.
//!
//! `smbd` reads a link from disk each time it sends a referral, so this module replaces links atomically. It
//! never touches a file that is not a DFS link.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::symlink;
use std::path::Path;

use anyhow::{Context, Result, bail};

/// Samba recognises the links by this prefix.
const PREFIX: &str = "msdfs:";

/// The comma-separated targets of a link. `None` if the path does not exist.
pub(crate) fn read(path: &Path) -> Result<Option<String>> {
    let text = match fs::read_link(path) {
        Ok(text) => text,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        // The path is not a symbolic link.
        Err(error) if error.kind() == ErrorKind::InvalidInput => bail!(occupied(path)),
        Err(error) => return Err(error).context(failed(path)),
    };
    let targets = text.to_str().and_then(|text| text.strip_prefix(PREFIX));
    targets.map(|targets| Some(targets.to_owned())).with_context(|| occupied(path))
}

/// Creates or atomically replaces a link.
pub(crate) fn write(path: &Path, targets: &str) -> Result<()> {
    let text = format!("{PREFIX}{targets}");
    if read(path)?.is_none() {
        return symlink(text, path).with_context(|| failed(path));
    }
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let new = path.with_file_name(format!(".{name}.holdfast"));
    // Remove a temporary link that a crash has left behind.
    if read(&new)?.is_some() {
        fs::remove_file(&new).with_context(|| failed(path))?;
    }
    symlink(text, &new).and_then(|()| fs::rename(&new, path)).with_context(|| failed(path))
}

fn occupied(path: &Path) -> String {
    let path = path.display();
    format!(
        "{path} is not a DFS link, so Holdfast does not touch it: remove it, or give the link another name"
    )
}

fn failed(path: &Path) -> String {
    format!("cannot maintain the DFS link {}", path.display())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_is_replaced_as_a_whole() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("data");
        assert_eq!(read(&path).expect("nothing is there"), None);
        write(&path, r"a\data").expect("a new link");
        symlink("msdfs:left-over", dir.path().join(".data.holdfast")).expect("a link");
        write(&path, r"b\data,a\data").expect("a replaced link");
        assert_eq!(read(&path).expect("a link").as_deref(), Some(r"b\data,a\data"));
        assert_eq!(fs::read_dir(dir.path()).expect("it is there").count(), 1);
    }

    #[test]
    fn files_that_are_not_dfs_links_are_never_replaced() {
        let dir = tempfile::tempdir().expect("a directory");
        let [file, link, directory] = ["file", "link", "directory"].map(|name| dir.path().join(name));
        fs::write(&file, "text").expect("a file");
        symlink("file", &link).expect("a link");
        fs::create_dir(&directory).expect("a directory");
        for path in [&file, &link, &directory] {
            let error = write(path, r"a\data").expect_err("it is not a DFS link");
            assert!(error.to_string().contains("is not a DFS link"), "{error}");
        }
        assert_eq!(fs::read_to_string(&link).expect("it still leads to the file"), "text");
        let error = write(&dir.path().join("missing/data"), r"a\data").expect_err("no directory");
        assert!(error.to_string().contains("missing/data"), "{error}");
    }
}
