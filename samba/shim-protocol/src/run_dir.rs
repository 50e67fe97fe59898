//! Creates the run directory, and in it a private directory that no other user can access.

use std::fs::{self, DirBuilder, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::Path;

use crate::PRIVATE_DIR;

/// All permissions of other users.
const OF_OTHERS: u32 = 0o077;

/// The permissions with which other users could replace a file.
const WRITE_OF_OTHERS: u32 = 0o022;

/// The sticky bit: in such a directory, users can remove only their own files.
const STICKY: u32 = 0o1000;

/// Creates the run directory and its subdirectory [`PRIVATE_DIR`], unless they exist. If the subdirectory
/// already exists and is accessible to other users, removes their access and returns true.
///
/// # Errors
///
/// Fails with `PermissionDenied` if another user owns the private directory or could replace it. The message
/// of that error says what to do. Any other failure returns the error of the system call that failed.
pub fn make_private_dir(run_dir: &Path) -> io::Result<bool> {
    let denied = |what: String| Err(io::Error::new(ErrorKind::PermissionDenied, what));
    // SAFETY: the function takes no arguments.
    #[expect(unsafe_code, reason = "std does not say which user this is")]
    let user = unsafe { libc::geteuid() };

    fs::create_dir_all(run_dir)?;
    let found = fs::metadata(run_dir)?;
    if found.uid() != user && found.uid() != 0 {
        return denied(format!("{} belongs to user {}; it must be root's", run_dir.display(), found.uid()));
    }
    if found.mode() & WRITE_OF_OTHERS != 0 && found.mode() & STICKY == 0 {
        return denied(format!("others may write to {0}; run `chmod go-w {0}`", run_dir.display()));
    }

    let private = run_dir.join(PRIVATE_DIR);
    match DirBuilder::new().mode(!OF_OTHERS & 0o777).create(&private) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
        made => return made.map(|()| false),
    }
    let found = fs::symlink_metadata(&private)?;
    if !found.is_dir() || found.uid() != user {
        return denied(format!("{} is not this user's own directory; remove it", private.display()));
    }
    let was_open = found.mode() & OF_OTHERS != 0;
    if was_open {
        fs::set_permissions(&private, Permissions::from_mode(found.mode() & !OF_OTHERS))?;
    }
    Ok(was_open)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mode(path: &Path) -> u32 {
        fs::metadata(path).expect("it is there").mode() & 0o777
    }

    fn set_mode(path: &Path, mode: u32) {
        fs::set_permissions(path, Permissions::from_mode(mode)).expect("our own");
    }

    #[test]
    fn the_private_directory_is_private_whatever_it_was() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let run_dir = dir.path().join("run/holdfast");
        let private = run_dir.join(PRIVATE_DIR);
        assert!(!make_private_dir(&run_dir).expect("made"));
        assert_eq!(mode(&private), 0o700);
        set_mode(&private, 0o755);
        assert!(make_private_dir(&run_dir).expect("mended"));
        assert_eq!(mode(&private), 0o700);
        assert!(!make_private_dir(&run_dir).expect("nothing to do"));
    }

    #[test]
    fn a_directory_that_others_can_replace_is_refused() {
        let dir = tempfile::tempdir().expect("temporary directory");
        set_mode(dir.path(), 0o777);
        let refused = make_private_dir(dir.path()).expect_err("others may write");
        assert!(refused.to_string().contains("chmod go-w"), "{refused}");
        set_mode(dir.path(), 0o1777);
        make_private_dir(dir.path()).expect("others cannot rename it");

        let private = dir.path().join(PRIVATE_DIR);
        fs::remove_dir(&private).expect("empty");
        std::os::unix::fs::symlink(dir.path(), &private).expect("a link");
        let refused = make_private_dir(dir.path()).expect_err("a link to anywhere");
        assert!(refused.to_string().contains("remove it"), "{refused}");
    }
}
