//! Locates Samba's programs, which are installed either on this machine or in a separate root directory (a
//! chroot).

use std::{
    env,
    ffi::OsStr,
    fs,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    process::Command,
    sync::Arc,
};

use ::samba::SambaVersion;
use anyhow::{Context, Result, ensure};
use nix::unistd::Uid;
use tempfile::TempDir;

use super::libraries;
use crate::files::prepare;

/// The directories in which distributions install server programs. An ordinary user's PATH does not contain
/// them.
const SERVER_DIRS: [&str; 3] = ["/usr/sbin", "/usr/local/sbin", "/usr/local/samba/sbin"];

/// The Debian packages that provide all the programs that the tests use.
const PACKAGES: &str = "samba samba-testsuite samba-vfs-modules smbclient ctdb";

/// The environment variable that names the directory of Samba chroots. It contains one chroot for each Samba
/// version.
pub const SAMBA_ROOTS: &str = "HOLDFAST_SAMBA_ROOTS";

const DEFAULT_ROOTS: &str = "/var/cache/holdfast/samba-roots";

/// The Samba programs for which a wrapper is created, so that tests can run them inside a chroot.
const ROOT_PROGRAMS: [&str; 14] = [
    "libcephfsd",
    "smbd",
    "ctdbd",
    "ctdb",
    "net",
    "pdbedit",
    "sharesec",
    "smbclient",
    "smbcontrol",
    "smbstatus",
    "smbtorture",
    "testparm",
    "rpcclient",
    "samba-dcerpcd",
];

/// The programs of one version of Samba.
#[derive(Clone, Debug)]
pub struct SambaTools {
    smbd: PathBuf,
    testparm: PathBuf,
    pdbedit: PathBuf,
    home: Home,
    /// Modified copies of Samba's libraries, which `smbd` loads instead of the originals.
    libraries: Option<Arc<TempDir>>,
}

/// The place where a version of Samba is installed.
#[derive(Clone, Debug)]
enum Home {
    /// Installed on this machine.
    Machine,
    /// Installed in the chroot `root`. The directory `commands` contains one wrapper for each program, which
    /// runs that program inside the chroot. The wrappers are removed when the last clone of this value is
    /// dropped.
    Root { root: PathBuf, commands: Arc<TempDir> },
}

impl SambaTools {
    /// Searches PATH and the usual directories for Samba.
    pub fn find() -> Result<Self> {
        Self::at(Home::Machine)
    }

    /// Uses a Samba that is installed in a chroot. This requires root privileges. `version` is either the
    /// absolute path of the chroot, or the name of a subdirectory of [`SAMBA_ROOTS`], such as `4.22`. The
    /// system's temporary directory and the built shim are visible inside the chroot at their usual paths.
    pub fn in_root(version: &str) -> Result<Self> {
        let root = roots().join(version);
        ensure!(
            root.is_dir(),
            "there is no Samba {version} in {} (see docs/internals/samba-versions.md)",
            root.display()
        );
        ensure!(Uid::effective().is_root(), "Samba {version} is in a root, which only root may enter");
        Self::at(Home::Root { commands: Arc::new(commands_of(&root)?), root })
    }

    fn at(home: Home) -> Result<Self> {
        Ok(Self {
            smbd: home.program("smbd")?,
            testparm: home.program("testparm")?,
            pdbedit: home.program("pdbedit")?,
            home,
            libraries: None,
        })
    }

    /// Makes this Samba behave as if it were linked with `-Bsymbolic-functions`, as Ubuntu's build is. Its
    /// `smbd`s then load patched copies of the libraries from a temporary directory.
    pub fn symbolic(self) -> Result<Self> {
        self.with_libraries(libraries::bind)
    }

    /// Returns a variant of this Samba whose libraries contain the string `to` in place of `from`. The string
    /// can be, for example, the version or the name of a field.
    ///
    /// # Panics
    /// If the two texts differ in length.
    pub fn with_text(self, from: &str, to: &str) -> Result<Self> {
        self.with_libraries(|library| libraries::replace(library, ".rodata", from, to))
    }

    /// Returns a variant of this Samba in whose libraries the symbol `from` is renamed to `to`. Both names
    /// must have the same length and the same GNU hash.
    pub fn with_symbol(self, from: &str, to: &str) -> Result<Self> {
        self.with_libraries(|library| libraries::replace(library, ".dynstr", from, to))
    }

    fn with_libraries(self, change: impl Fn(&[u8]) -> libraries::Changed) -> Result<Self> {
        let copies = tempfile::Builder::new().prefix("holdfast-libraries-").tempdir();
        let copies = copies.map_err(prepare(&env::temp_dir()))?;
        match &self.home {
            Home::Machine => {
                libraries::copy(Command::new("ldd").arg(&self.smbd), Path::new("/"), copies.path(), change)?;
            }
            Home::Root { root, .. } => {
                let mut ldd = Command::new("chroot");
                ldd.arg(root).args(["/usr/bin/ldd", "/usr/sbin/smbd"]);
                libraries::copy(&mut ldd, root, copies.path(), change)?;
            }
        }
        Ok(Self { libraries: Some(Arc::new(copies)), ..self })
    }

    /// Returns the environment variables that make `smbd` load the [patched copies](Self::symbolic) of its
    /// libraries. Returns no variables if the libraries have not been patched.
    pub fn smbd_environment(&self) -> impl Iterator<Item = (&str, &OsStr)> {
        self.libraries.iter().flat_map(|copies| {
            [("LD_LIBRARY_PATH", copies.path().as_os_str()), ("LD_BIND_NOW", OsStr::new("1"))]
        })
    }

    /// The path of `smbd`.
    pub fn smbd(&self) -> &Path {
        &self.smbd
    }

    /// `testparm`, which parses a configuration.
    pub fn testparm(&self) -> &Path {
        &self.testparm
    }

    /// `pdbedit`, which creates users.
    pub fn pdbedit(&self) -> &Path {
        &self.pdbedit
    }

    /// Returns the path of the program `name` in this installation of Samba.
    pub fn program(&self, name: &'static str) -> Result<PathBuf> {
        self.home.program(name)
    }

    /// The version that `smbd` reports, such as `4.17.12-Debian`.
    pub fn version(&self) -> Option<String> {
        let output = Command::new(&self.smbd).arg("--version").output().ok()?;
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        text.trim().strip_prefix("Version ").map(str::to_owned)
    }

    /// Returns the minor and patch numbers of the Samba version, such as `(17, 12)` for Samba 4.17.12.
    ///
    /// # Panics
    /// If `smbd` does not say its version.
    pub fn release(&self) -> (u32, u32) {
        let version = SambaVersion::of_smbd(&self.smbd).expect("smbd says its version");
        (version.minor, version.patch)
    }

    /// Whether `smbd` reclaims a handle while its file has other opens.
    pub fn reclaims_beside_other_opens(&self) -> bool {
        self.release() >= (21, 1)
    }
}

impl Home {
    fn program(&self, program: &'static str) -> Result<PathBuf> {
        let path = env::var_os("PATH").unwrap_or_default();
        let dirs: Vec<PathBuf> = match self {
            Self::Machine => env::split_paths(&path).chain(SERVER_DIRS.map(PathBuf::from)).collect(),
            Self::Root { commands, .. } => vec![commands.path().to_owned()],
        };
        dirs.into_iter()
            .map(|dir| dir.join(program))
            .find(|file| file.is_file())
            .with_context(|| format!("{program} is not installed (Debian: apt install {PACKAGES})"))
    }
}

/// The directory that contains the root directory of each Samba version.
fn roots() -> PathBuf {
    env::var_os(SAMBA_ROOTS).map_or_else(|| PathBuf::from(DEFAULT_ROOTS), PathBuf::from)
}

/// Creates a temporary directory of wrappers, each of which runs one of Samba's programs inside `root`.
fn commands_of(root: &Path) -> Result<TempDir> {
    let temporary = env::temp_dir();
    let commands =
        tempfile::Builder::new().prefix("holdfast-samba-").tempdir().map_err(prepare(&temporary))?;
    let mut seen_inside = vec![root.to_owned(), temporary];
    // Make the shim's directory visible inside the chroot too. A missing shim is not an error, because a
    // plain `smbd` does not need it.
    let shim = crate::shim().ok();
    seen_inside.extend(shim.as_deref().and_then(Path::parent).and_then(|dir| dir.canonicalize().ok()));
    let list: String = seen_inside.iter().map(|dir| format!("{}\n", dir.display())).collect();
    let file = commands.path().join("root");
    fs::write(&file, list).map_err(prepare(&file))?;

    // Make each wrapper a symbolic link to the existing script `roots/enter`, instead of writing a new
    // script. If another thread forked while we were writing a script, the forked process would inherit the
    // file, still open for writing. Running the script could then fail with `ETXTBSY`.
    let enter = Path::new(env!("CARGO_MANIFEST_DIR")).join("../roots/enter");
    for program in ROOT_PROGRAMS {
        if ["usr/sbin", "usr/bin", "usr/libexec/samba"]
            .iter()
            .any(|dir| root.join(dir).join(program).is_file())
        {
            let command = commands.path().join(program);
            symlink(&enter, &command).map_err(prepare(&command))?;
        }
    }
    Ok(commands)
}
