//! Checks with Samba's own `testparm` whether an `smb.conf` allows durable handles.
//!
//! If a share uses kernel oplocks or share modes, smbd silently grants no durable handles on it. This module
//! does not parse `smb.conf` itself, because testparm already resolves includes, defaults and the share
//! options in `[global]`.

mod access;

mod comparison;
mod dropped_modules;
mod include_files;
mod includes;
mod networks;
mod server;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use derive_more::Display;
use shim_protocol::paths::fixed_part;
use statedb::{Directory, ShareName};
use thiserror::Error;

pub use self::dropped_modules::DroppedModules;
pub use self::includes::without_comments;
pub use self::server::{Passdb, lacks_cluster_support};
use crate::process::{self, CommandError};

/// The timeout for `smbd -b`, and for testparm without the registry shares, which normally takes about 20 ms.
const QUICK_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for a full run of testparm, which is slow if there are thousands of registry shares.
const TESTPARM_TIMEOUT: Duration = Duration::from_secs(300);

/// The options that a share needs for durable handles.
const NEEDED: [(&str, bool); 1] = [("durable handles", true)];

/// The options with which Samba protects a file against other programs, and then grants no durable handle.
/// Both are off by default. Each comes with what an administrator gives up by turning it off.
const KERNEL_PROTECTIONS: [(&str, &str); 2] = [
    ("kernel oplocks", "local programs and NFS clients no longer make SMB clients write back their caches"),
    ("kernel share modes", "the file system no longer enforces the share modes of SMB clients"),
];

/// Without this option, Samba silently treats a continuously available share as an ordinary one.
const NEEDED_FOR_PERSISTENT_HANDLES: [(&str, bool); 1] = [("posix locking", false)];

/// The options that a share needs to grant oplocks and leases. An open is durable only if it has an oplock or
/// a lease.
const NEEDED_FOR_OPLOCKS: [(&str, bool); 2] = [("oplocks", true), ("fake oplocks", false)];

/// When a step of a takeover fails, Holdfast compares these global options between the nodes to find an
/// explanation. `netbios name` is included because Samba derives its ServerGuid from that name.
const OF_SERVER: [&str; 7] = [
    "netbios name",
    MAX_PROTOCOL,
    "smb2 leases",
    "server signing",
    ENCRYPTION,
    "server multi channel support",
    "root directory",
];

/// The global options that affect a logon. `OF_DOMAIN` adds the options that matter only on a domain member.
const OF_LOGON: [&str; 5] =
    ["username map", "username map script", "ntlm auth", "map to guest", "obey pam restrictions"];
const OF_DOMAIN: [&str; 3] = ["workgroup", "realm", "kerberos method"];

/// When a step of a takeover fails, Holdfast compares these share options between the nodes to find an
/// explanation. The options determine the ids and names of the share's files, and who may reclaim a handle.
const OF_SHARE: [&str; 14] = [
    "path",
    "vfs objects",
    "fileid:algorithm",
    "case sensitive",
    "wide links",
    "read only",
    "guest ok",
    "valid users",
    "invalid users",
    "read list",
    "write list",
    "force user",
    "force group",
    ENCRYPTION,
];

const ENCRYPTION: &str = "server smb encrypt";
const MAX_PROTOCOL: &str = "server max protocol";

/// The options that a share needs so that clients try the targets of its DFS links in the given order.
const NEEDED_FOR_DFS: [(&str, bool); 2] = [("msdfs root", true), ("msdfs shuffle referrals", false)];

/// Unless this option is enabled, smbd does not answer requests for DFS referrals.
const HOST_MSDFS: &str = "host msdfs";

/// The option that decides whether changes made through durable opens are synced before they are
/// acknowledged. Its value is `strict` (the default) or [`RELAXED`].
const DURABILITY: &str = "holdfast:durability";
const RELAXED: &str = "relaxed";

/// The option that enables Samba's own persistent handles (since 4.25). Holdfast accepts it only if the
/// databases of opens are clustered, because otherwise it changes the format of their records.
const PERSISTENT_HANDLES: &str = "persistent handles";

/// The databases in which Samba keeps opens and sessions. If `smb.conf` sets `ctdb:NAME = no` for all of
/// them, they stay local to each node, and the nodes of a Samba cluster share only their users and secrets.
pub const DATABASES_OF_OPENS: [&str; 7] = [
    "locking.tdb",
    "brlock.tdb",
    "leases.tdb",
    "smbXsrv_open_global.tdb",
    "smbXsrv_session_global.tdb",
    "smbXsrv_tcon_global.tdb",
    "smbXsrv_client_global.tdb",
];

/// The parts of an smbd's configuration that Holdfast needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SambaConfig {
    /// The directory of the volatile databases. With [`Self::clustering`], CTDB keeps them elsewhere.
    pub lock_directory: PathBuf,
    /// The directory in which a running smbd keeps its process id, as `smbd.pid`.
    pub pid_directory: PathBuf,
    /// The directory of `secrets.tdb`.
    pub private_dir: PathBuf,
    /// Set if the server is a member of a domain, and so needs winbindd.
    pub domain: Option<Domain>,
    /// Where the server keeps its local users.
    pub passdb: Passdb,
    /// The global options that shape the response to a NEGOTIATE, with their values. The values are in upper
    /// case, except for absolute paths.
    pub server_options: Vec<(&'static str, String)>,
    /// The global options that affect a logon, with their values.
    pub logon_options: Vec<(&'static str, String)>,
    /// Set if this smbd belongs to a CTDB cluster.
    pub clustering: Option<Clustering>,
    /// The file shares that have their own section in `smb.conf`, in the order in which they appear. This
    /// includes `[homes]` and the shares that are defined in Samba's registry.
    pub shares: Vec<ShareSection>,
    /// The configuration of usershares, or `None` if users may not create shares.
    usershares: Option<Usershares>,
    /// The raw output of testparm. [`Self::parse`] can rebuild this configuration from it.
    pub printed: String,
}

/// The options of a domain member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Domain {
    /// The domain's short name (`workgroup`), in upper case.
    pub name: String,
    /// The name of the machine account (`netbios name`), in upper case.
    pub account: String,
    /// All `idmap config` options, one per line.
    pub idmap: String,
    /// Whether this server allocates uids to the domain's users itself, in the order in which it first sees
    /// each user.
    pub allocates_ids: bool,
    /// Whether winbindd changes the machine password periodically.
    pub changes_password: bool,
    /// Whether it is an Active Directory domain.
    pub has_kerberos: bool,
    /// The keytab, if Samba verifies tickets with nothing else.
    pub keytab: Option<Keytab>,
}

/// A file with the keys of the machine account.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Keytab {
    /// The default of the Kerberos library.
    OfSystem,
    /// The value of `dedicated keytab file`.
    Dedicated(String),
}

/// The shares that users create with `net usershare`.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Usershares {
    /// The directory that defines the usershares. It contains one file per share, named after the share.
    directory: PathBuf,
    /// The options that all usershares have.
    template: ShareSection,
}

/// How an smbd connects to its CTDB cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Clustering {
    /// The socket of this node's ctdbd. If `smb.conf` does not set it, it is empty until
    /// [`SambaConfig::with_defaults_of`] fills in the default.
    pub ctdbd_socket: PathBuf,
    /// Whether the [`DATABASES_OF_OPENS`] are clustered.
    pub shares_opens: bool,
    /// Whether Samba's own persistent handles are enabled.
    pub has_persistent_handles: bool,
}

/// The VFS modules with which Samba's file ids do not depend on the kernel's device numbers. Each of them
/// either generates the file ids itself, or accesses its file system without going through the kernel.
const FILE_ID_MODULES: [&str; 5] = ["fileid", "ceph", "ceph_new", "glusterfs", "glusterfs_fuse"];

/// The configuration of a file share, or of a template such as `[homes]` from which smbd creates shares.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShareSection {
    /// The name of its section.
    pub name: ShareName,
    /// The share's root on this host, as configured. The path may contain variables. It is empty for
    /// usershares, and for `[homes]` if that section uses the users' home directories.
    pub path: PathBuf,
    /// The same path, with the share's name in place of `%S`. In `[homes]`, `%S` stays, because it stands for
    /// the name of each user.
    pub path_with_name: PathBuf,
    /// The share's options that must be equal on all file servers, one per line.
    pub options: String,
    /// Whether a module of Samba generates the file ids. Then the kernel's device numbers
    /// may differ between nodes.
    pub maps_file_ids: bool,
    /// Whether the share has `available = yes`.
    pub is_available: bool,
    /// Whether a client without an account may connect to the share.
    pub admits_guests: bool,
    /// Whether the share has a `root preexec` script, which may create or mount the share's root when a
    /// client connects.
    pub has_preexec: bool,
    /// The share's options that can make smbd refuse a client, one per line. The list contains only options
    /// whose effect a takeover rehearsal does not test.
    pub refusals: String,
    /// The share's options whose effect a rehearsal cannot try for all names and operations, one per line:
    /// the patterns of `veto files`, and the audit modules with their options.
    pub untried_options: String,
    /// The VFS modules that the share's `vfs objects` option lists.
    modules: Vec<String>,
    /// The volume for the module `glusterfs`, as `SERVERS:VOLUME`. If no servers are given, the module
    /// connects to `localhost`.
    pub gluster_volume: String,
    /// Whether the VFS module `ceph_new` may use the proxy daemon libcephfsd, through which several processes
    /// share one CephFS session.
    pub has_ceph_proxy: bool,
    /// The reasons why clients may lose handles on this share.
    pub problems: Vec<Problem>,
    /// The configuration problems that make this share unsuitable as a DFS root. A suitable root makes
    /// clients try the targets of each DFS link in the given order.
    pub dfs_problems: Vec<Problem>,
    /// Whether changes are acknowledged before they are on stable storage (`holdfast:durability = relaxed`).
    pub is_relaxed: bool,
    /// Whether the administrator has declared the share's file system coherent (`holdfast:coherent = yes`).
    pub is_declared_coherent: bool,
    /// The marks on the storage that the cluster may replace (`holdfast:replaces`).
    pub replaced_marks: String,
    /// Whether no user may write.
    pub is_read_only: bool,
    /// The options that say who may use the share and with which rights, one per line.
    pub access_rules: String,
    /// The options that say whom a byte-range lock keeps out, one per line.
    pub lock_rules: String,
}

impl ShareSection {
    /// Whether the share's `vfs objects` option lists the named module.
    #[must_use]
    pub fn has_module(&self, name: &str) -> bool {
        self.modules.iter().any(|module| module == name)
    }

    /// Whether a VFS module reaches the storage without a mount. The share's path is then no local path.
    #[must_use]
    pub fn bypasses_kernel(&self) -> bool {
        ["ceph", "ceph_new", "glusterfs"].iter().any(|module| self.has_module(module))
    }

    /// The share's VFS modules that take part in generating its file ids.
    pub fn file_id_modules(&self) -> impl Iterator<Item = &str> {
        self.modules.iter().map(String::as_str).filter(|name| FILE_ID_MODULES.contains(name))
    }

    /// Whether the share is available to clients, and is not among the `unprotected` shares.
    #[must_use]
    pub fn needs_protection(&self, unprotected: &BTreeSet<ShareName>) -> bool {
        self.is_available && !unprotected.contains(&self.name)
    }

    /// Whether the path is the same for all clients.
    #[must_use]
    pub fn has_fixed_path(&self) -> bool {
        let path = self.path.as_os_str().as_encoded_bytes();
        !path.is_empty() && !path.contains(&b'%')
    }

    /// Returns the deepest directory that contains the share's root for every client. That is `path` up to
    /// the first component with a variable, or all of `path` if it has no variable. Returns `None` if the
    /// path is empty, or if its first component contains a variable.
    #[must_use]
    pub fn fixed_directory(&self) -> Option<Directory> {
        // `components` drops a trailing slash, so that `/srv/x/` and `/srv/x` give the same result.
        let fixed = fixed_part(&self.path).components().as_path();
        (self.has_fixed_path() || fixed.parent().is_some()).then(|| Directory::new(&fixed.to_string_lossy()))
    }

    /// Whether `service_path` can be this share's root directory for at least one client. The root may differ
    /// between clients, because the configured path may contain variables.
    #[must_use]
    pub fn may_be_at(&self, service_path: &str) -> bool {
        let path = Directory::new(service_path);
        self.fixed_directory()
            .is_none_or(|fixed| if self.has_fixed_path() { fixed == path } else { fixed.contains(&path) })
    }
}

/// An unprotected share through which clients can reach the files of a protected share.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Display)]
#[display(
    "the unprotected share [{unprotected}] may have files in common with [{protected}], so only the node that serves [{protected}] admits its clients, and their changes there are not synced"
)]
pub struct Overlap<'a> {
    unprotected: &'a ShareName,
    protected: &'a ShareName,
}

impl Overlap<'_> {
    /// The advice that tells the administrator how to resolve an overlap.
    pub const ADVICE: &'static str = "protect both shares, or give them separate directories";
}

impl SambaConfig {
    /// Reads `smb_conf` through `testparm`. Blocks for at most five minutes.
    ///
    /// # Errors
    ///
    /// [`ConfigError::Testparm`] if `testparm` fails, [`ConfigError::Wrong`] if a global option prevents
    /// durable handles.
    pub fn read(testparm: &Path, smb_conf: &Path) -> Result<Self, ConfigError> {
        Self::read_with(testparm, smb_conf, &[], TESTPARM_TIMEOUT)
    }

    /// Like [`Self::read`], but quick, because it leaves out the shares of the registry.
    ///
    /// # Errors
    ///
    /// As for [`Self::read`].
    pub fn read_quickly(testparm: &Path, smb_conf: &Path) -> Result<Self, ConfigError> {
        Self::read_with(testparm, smb_conf, &["--option=registry shares=no"], QUICK_TIMEOUT)
    }

    fn read_with(
        testparm: &Path,
        smb_conf: &Path,
        more: &[&str],
        timeout: Duration,
    ) -> Result<Self, ConfigError> {
        let mut printed = run_testparm(testparm, smb_conf, more, timeout)?.stdout;
        if includes::has_any(&printed) {
            // Samba 4.25 names the sections only at this level.
            let level = ["--debuglevel=10 registry:0 tdb:0"];
            let debugged = run_testparm(testparm, smb_conf, &[more, &level].concat(), timeout)?;
            printed += &includes::comments(&debugged.stderr, smb_conf);
        }
        Self::parse(printed, smb_conf)
    }

    /// Fills in the defaults that are compiled into `smbd`, by running `smbd -b`.
    ///
    /// # Errors
    ///
    /// Fails if a default is needed and `smbd -b` fails.
    pub fn with_defaults_of(mut self, smbd: &Path) -> Result<Self, ConfigError> {
        if let Some(clustering) =
            self.clustering.as_mut().filter(|clustering| clustering.ctdbd_socket == Path::new(""))
        {
            let build = process::output(Command::new(smbd).arg("-b"), QUICK_TIMEOUT)?;
            let socket = build.lines().find_map(|line| line.trim().strip_prefix("CTDB_SOCKET: "));
            clustering.ctdbd_socket = socket.unwrap_or_default().into();
        }
        Ok(self)
    }

    /// Parses what testparm has printed for `smb_conf`. Runs no program, and reads no file.
    ///
    /// # Errors
    ///
    /// Fails if a global option prevents durable handles.
    pub fn parse(printed: String, smb_conf: &Path) -> Result<Self, ConfigError> {
        let dump = TestparmOutput::parse(&printed);
        let is_clustered = dump.is_set(GLOBAL, "clustering");
        let is_shared = |name: &&str| {
            let value = dump.parameter(GLOBAL, &format!("ctdb:{}", name.to_lowercase())).to_lowercase();
            is_clustered && !["no", "false", "off", "0"].contains(&value.as_str())
        };
        let (shared, local): (Vec<_>, Vec<_>) = DATABASES_OF_OPENS.into_iter().partition(is_shared);
        if let (Some(shared), Some(local)) = (shared.first(), local.first()) {
            return Err(ConfigError::PartlyClustered { smb_conf: smb_conf.to_owned(), shared, local });
        }
        let shares_opens = local.is_empty();
        let has_persistent_handles = dump.is_set(GLOBAL, PERSISTENT_HANDLES);
        if has_persistent_handles && !shares_opens {
            return Err(ConfigError::Wrong {
                smb_conf: smb_conf.to_owned(),
                problem: dump.wrong_option(GLOBAL, PERSISTENT_HANDLES, false),
            });
        }
        let global = |parameter| dump.parameter(GLOBAL, parameter);
        let clustering = || Clustering {
            ctdbd_socket: global("ctdbd socket").into(),
            shares_opens,
            has_persistent_handles,
        };
        // Normalise the values for comparison. Samba ignores case in names, but not in paths.
        let compared = |option: &'static str| match global(option) {
            path if path.starts_with('/') => (option, path.to_owned()),
            name => (option, name.to_uppercase()),
        };
        Ok(Self {
            lock_directory: global("lock directory").into(),
            pid_directory: global("pid directory").into(),
            private_dir: global("private dir").into(),
            domain: dump.domain(),
            passdb: Passdb::of(&dump),
            server_options: OF_SERVER.map(compared).into(),
            logon_options: (OF_LOGON.map(compared).into_iter())
                .chain(
                    OF_DOMAIN
                        .map(|option| (option, dump.domain().map_or("", |_| global(option)).to_uppercase())),
                )
                .collect(),
            clustering: is_clustered.then(clustering),
            shares: dump.shares().map(|section| dump.share(section)).collect(),
            usershares: dump.usershares(),
            printed,
        })
    }

    /// Returns the value of an option in `[global]`, or an empty string if it is not set. This is slow,
    /// because each call parses all options.
    #[must_use]
    pub fn global(&self, option: &str) -> String {
        TestparmOutput::parse(&self.printed).parameter(GLOBAL, &option.to_lowercase()).to_owned()
    }

    /// Whether this smbd belongs to a CTDB cluster in which the databases that hold opens are clustered, so
    /// that all nodes use the same records.
    #[must_use]
    pub fn shares_opens(&self) -> bool {
        self.clustering.as_ref().is_some_and(|clustering| clustering.shares_opens)
    }

    /// Returns the configuration section from which smbd creates the share named `share`. That is the share's
    /// own section, the template for usershares, or `[homes]`. Returns `None` if no section applies, for
    /// example if an `include` line defines the share only for some clients.
    #[must_use]
    pub fn section_of(&self, share: &ShareName) -> Option<&ShareSection> {
        let section = |name: &str| self.shares.iter().find(|section| section.name.as_str() == name);
        let usershare = || self.usershare(share).and(self.usershare_template());
        section(share.as_str()).or_else(usershare).or_else(|| section(HOMES))
    }

    /// Finds each `unprotected` share whose path equals, contains or lies inside the path of a protected
    /// share. Symbolic links and mounts are not considered.
    pub fn unprotected_overlaps<'a>(
        &'a self,
        unprotected: &'a BTreeSet<ShareName>,
    ) -> impl Iterator<Item = Overlap<'a>> {
        let located = move |is_unprotected| {
            let shares =
                self.shares.iter().filter(move |share| unprotected.contains(&share.name) == is_unprotected);
            shares.filter_map(|share| Some((&share.name, share.fixed_directory()?)))
        };
        located(true).filter_map(move |(unprotected, one)| {
            let (protected, _) = located(false).find(|(_, other)| one.overlaps(other))?;
            Some(Overlap { unprotected, protected })
        })
    }

    /// Returns the options that all usershares have in common, or `None` if usershares are disabled.
    #[must_use]
    pub fn usershare_template(&self) -> Option<&ShareSection> {
        self.usershares.as_ref().map(|usershares| &usershares.template)
    }

    /// Returns the options that all usershares have in common, or `None` if no usershare exists. This reads
    /// the usershare directory to find out.
    #[must_use]
    pub fn template_of_existing_usershares(&self) -> Option<&ShareSection> {
        let usershares = self.usershares.as_ref()?;
        usershares.directory.read_dir().ok()?.next().map(|_| &usershares.template)
    }

    /// The file that defines a usershare.
    fn usershare(&self, share: &ShareName) -> Option<PathBuf> {
        // Validate the name before it becomes part of a path, because it may come from another node.
        shim_protocol::paths::RelativePath::new(share.as_str().as_bytes())?;
        let file = self.usershares.as_ref()?.directory.join(share.as_str());
        file.is_file().then_some(file)
    }
}

/// The section with the parameters of the server and the defaults of its shares.
const GLOBAL: &str = "global";

/// The section from which smbd creates a share for each user, with the user's name.
pub const HOMES: &str = "homes";

fn run_testparm(
    testparm: &Path,
    smb_conf: &Path,
    more: &[&str],
    timeout: Duration,
) -> Result<process::Printed, CommandError> {
    // Without `--skip-logic-checks`, testparm fails on some combinations of options that smbd accepts.
    let options = ["--suppress-prompt", "--verbose", "--skip-logic-checks"];
    process::printed(Command::new(testparm).args(options).args(more).arg(smb_conf), timeout)
}

/// The output of testparm. `[global]` lists all parameters. The section of a share lists only the parameters
/// that differ from `[global]`.
struct TestparmOutput {
    /// The name and the parameters of each section, in the order of the file.
    sections: Vec<Section>,
    /// Maps a section's name to its index in `sections`. There may be thousands of sections.
    indices: BTreeMap<String, usize>,
}

struct Section {
    name: String,
    parameters: BTreeMap<String, String>,
}

impl TestparmOutput {
    fn parse(printed: &str) -> Self {
        let mut sections: Vec<Section> = Vec::new();
        for line in printed.lines().map(str::trim).filter(|line| !line.starts_with('#')) {
            if let Some(name) = line.strip_prefix('[').and_then(|line| line.strip_suffix(']')) {
                sections.push(Section { name: name.to_owned(), parameters: BTreeMap::new() });
            } else if let (Some(Section { parameters, .. }), Some((name, value))) =
                (sections.last_mut(), line.split_once('='))
            {
                // Normalise the option's name, because Samba ignores its case, and any spaces around the
                // colon in `module:option`.
                let name = name.split(':').map(str::trim).collect::<Vec<_>>().join(":").to_lowercase();
                parameters.insert(name, value.trim().to_owned());
            }
        }
        let indices =
            sections.iter().enumerate().map(|(index, section)| (section.name.clone(), index)).collect();
        Self { sections, indices }
    }

    fn domain(&self) -> Option<Domain> {
        let global = |parameter: &str| self.parameter(GLOBAL, parameter);
        if !["ADS", "DOMAIN"].contains(&global("security")) && global("server role") != "member server" {
            return None;
        }
        let Section { parameters: options, .. } = &self.sections[*self.indices.get(GLOBAL)?];
        let idmap = options.iter().filter(|(option, _)| option.starts_with("idmap config"));
        // Remove spaces, so that the ranges `1 - 9` and `1-9` compare equal.
        let line =
            |(option, value): (_, &String)| format!("{option} = {}\n", value.to_lowercase().replace(' ', ""));
        let backend = match global(&format!("idmap config {}:backend", global("workgroup").to_lowercase())) {
            "" => global("idmap config *:backend"),
            own => own,
        };
        Some(Domain {
            name: global("workgroup").to_uppercase(),
            account: global("netbios name").to_uppercase(),
            idmap: idmap.map(line).collect(),
            allocates_ids: backend.eq_ignore_ascii_case("tdb"),
            changes_password: global("machine password timeout") != "0",
            has_kerberos: global("security") != "DOMAIN" && !global("realm").is_empty(),
            keytab: match global("kerberos method") {
                "system keytab" => Some(Keytab::OfSystem),
                "dedicated keytab" => Some(Keytab::Dedicated(global("dedicated keytab file").to_owned())),
                _ => None,
            },
        })
    }

    /// The sections of file shares.
    fn shares(&self) -> impl Iterator<Item = &str> {
        let names = self.sections.iter().map(|section| section.name.as_str());
        names.filter(|name| match *name {
            GLOBAL => false,
            HOMES => true,
            name => !self.parameter(name, "path").is_empty() && !self.is_set(name, "printable"),
        })
    }

    fn share(&self, section: &str) -> ShareSection {
        self.share_at(section, self.parameter(section, "path"))
    }

    /// A share with the options of `section`, but with the root `path`.
    fn share_at(&self, section: &str, path: &str) -> ShareSection {
        let modules =
            Vec::from_iter(self.parameter(section, "vfs objects").split([' ', '\t', ',']).map(str::to_owned));
        let volume = Some(self.parameter(section, "glusterfs:volume")).filter(|name| !name.is_empty());
        let servers = self.parameter(section, "glusterfs:volfile_server");
        let name = ShareName::new(section);
        ShareSection {
            path: path.into(),
            path_with_name: if name.as_str() == HOMES {
                path.into()
            } else {
                path.replace("%S", section).into()
            },
            name,
            maps_file_ids: modules.iter().any(|name| FILE_ID_MODULES.contains(&name.as_str())),
            is_available: self.parameter(section, "available") != yes_or_no(false),
            refusals: self.refusals(section),
            replaced_marks: self.parameter(section, "holdfast:replaces").to_owned(),
            access_rules: self.access_rules(section, &modules),
            lock_rules: self.lock_rules(section),
            untried_options: self.untried_options(section, &modules),
            admits_guests: self.is_set(section, "guest ok"),
            has_preexec: !self.parameter(section, "root preexec").is_empty(),
            modules,
            has_ceph_proxy: !["", "no", "false", "off", "disable"]
                .contains(&&*self.parameter(section, "ceph_new:proxy").to_lowercase()),
            gluster_volume: format!("{servers}:{}", volume.unwrap_or(section)),
            options: OF_SHARE
                .map(|option| format!("{option} = {}\n", self.parameter(section, option)))
                .concat(),
            problems: self
                .wrong_options(section)
                .chain(self.without_oplocks(section))
                .chain(Self::changing_path(section, path))
                .chain(self.unknown_durability(section))
                .collect(),
            dfs_problems: self.wrong_dfs_options(section).collect(),
            is_relaxed: self.durability(section) == RELAXED,
            is_declared_coherent: ["yes", "true", "on", "1"]
                .contains(&&*self.parameter(section, "holdfast:coherent").to_lowercase()),
            is_read_only: self.is_set(section, "read only")
                && self.parameter(section, "write list").is_empty(),
        }
    }

    /// See [`ShareSection::untried_options`].
    fn untried_options(&self, section: &str, modules: &[String]) -> String {
        let sections = [GLOBAL, section].into_iter().filter_map(|name| self.indices.get(name));
        let options = BTreeMap::from_iter(sections.flat_map(|index| &self.sections[*index].parameters));
        let is_untried = |name: &str| name.starts_with("veto files") || name.contains("audit:");
        // MS-SMB2 3.2.5.2 lets a client refuse a server whose limits are below 64 KiB.
        let is_tiny = |name: &str, value: &str| {
            ["smb2 max read", "smb2 max write", "smb2 max trans"].contains(&name)
                && value.parse().is_ok_and(|bytes: u64| bytes < 65536)
        };
        let options = options
            .into_iter()
            .filter(|(name, value)| (is_untried(name) && !value.is_empty()) || is_tiny(name, value));
        let modules = modules.iter().filter(|name| name.ends_with("audit"));
        let options = options.map(|(name, value)| format!("{name} = {value}\n"));
        options.chain(modules.map(|name| format!("the module {name}\n"))).collect()
    }

    /// Lists the share's options that can cause a client to be refused, for [`ShareSection::refusals`].
    fn refusals(&self, section: &str) -> String {
        let closes_on_failure = |script: &&str| self.is_set(section, &format!("{script} close"));
        let has_value = |option: &&str| !self.parameter(section, option).is_empty();
        let scripts = ["preexec", "root preexec"].into_iter().filter(closes_on_failure);
        let others = ["msdfs proxy", "virusfilter:scanner", "full_audit:success", "full_audit:failure"];
        let options = scripts.chain(others.into_iter().filter(has_value));
        options.map(|option| format!("{option} = {}\n", self.parameter(section, option))).collect()
    }

    /// The options that keep a share from granting the oplocks and leases that durable opens need.
    fn without_oplocks(&self, section: &str) -> Vec<Problem> {
        let value = |option| self.parameter(section, option);
        let flags = NEEDED_FOR_OPLOCKS.map(|(option, needed)| (option, value(option) == yes_or_no(!needed)));
        let protocol = value(MAX_PROTOCOL);
        let others = [
            ("veto oplock files", value("veto oplock files").split('/').any(|pattern| pattern == "*")),
            (MAX_PROTOCOL, !protocol.is_empty() && !protocol.starts_with("SMB")),
        ];
        let wrong = flags.into_iter().chain(others).filter(|(_, is_wrong)| *is_wrong);
        let problem = |(option, _)| Problem::NoOplocks {
            share: section.to_owned(),
            option,
            found: value(option).to_owned(),
        };
        wrong.map(problem).collect()
    }

    /// Finds a variable in the path that has another value after a failover: the server's host name, the
    /// process id or the time (smb.conf(5), VARIABLE SUBSTITUTIONS). Comparing the nodes cannot reveal such a
    /// variable, because the path has the same text on all of them.
    fn changing_path(section: &str, path: &str) -> Option<Problem> {
        let variable = ["%h", "%d", "%T", "%t"].into_iter().find(|variable| path.contains(variable))?;
        Some(Problem::ChangingPath { share: section.to_owned(), variable })
    }

    /// The value of [`DURABILITY`], converted to lower case because testparm does not normalise the options
    /// of modules.
    fn durability(&self, section: &str) -> String {
        self.parameter(section, DURABILITY).to_lowercase()
    }

    fn unknown_durability(&self, section: &str) -> Option<Problem> {
        let found = self.durability(section);
        let is_known = ["", "strict", RELAXED].contains(&found.as_str());
        (!is_known).then(|| Problem::UnknownDurability { share: section.to_owned(), found })
    }

    /// Returns the configuration of usershares, or `None` if they are disabled. If the template share has
    /// `-valid = no`, testparm omits that share from its output. The template then gets the defaults from
    /// `[global]`.
    fn usershares(&self) -> Option<Usershares> {
        let template = match self.parameter(GLOBAL, "usershare template share") {
            "" => GLOBAL,
            template => template,
        };
        let are_allowed = !["", "0"].contains(&self.parameter(GLOBAL, "usershare max shares"));
        are_allowed.then(|| Usershares {
            directory: self.parameter(GLOBAL, "usershare path").into(),
            // Leave the template's path empty, because each usershare defines its own path.
            template: ShareSection {
                admits_guests: self.is_set(GLOBAL, "usershare allow guests"),
                ..self.share_at(template, "")
            },
        })
    }

    /// The value of a parameter in a section, or its default. Empty if testparm does not know the parameter.
    fn parameter(&self, section: &str, parameter: &str) -> &str {
        let in_section = |wanted: &str| {
            let Section { parameters, .. } = &self.sections[*self.indices.get(wanted)?];
            parameters.get(parameter).map(String::as_str)
        };
        in_section(section).or_else(|| in_section(GLOBAL)).unwrap_or_default()
    }

    fn is_set(&self, section: &str, parameter: &str) -> bool {
        self.parameter(section, parameter) == yes_or_no(true)
    }

    /// Whether a share is configured for Apple's Time Machine. On such a share, the module `fruit` itself
    /// sets the options for durable handles at each tree connect, so their configured values do not matter.
    fn is_for_time_machine(&self, section: &str) -> bool {
        let mut modules = self.parameter(section, "vfs objects").split([' ', '\t', ',']);
        // testparm does not normalise the options of modules, so accept every spelling of "yes".
        let value = self.parameter(section, "fruit:time machine").to_lowercase();
        modules.any(|name| name == "fruit") && ["yes", "true", "on", "1"].contains(&value.as_str())
    }

    fn wrong_options(&self, section: &str) -> impl Iterator<Item = Problem> {
        let (needed, protections): (&[_], &[_]) =
            if self.is_for_time_machine(section) { (&[], &[]) } else { (&NEEDED, &KERNEL_PROTECTIONS) };
        let protections = protections.iter().filter(move |(option, _)| self.is_set(section, option));
        let problem = |&(option, cost)| Problem::KernelProtection { share: section.to_owned(), option, cost };
        let is_persistent = self.is_set(section, "continuous availability");
        let for_persistence: &[_] = if is_persistent { &NEEDED_FOR_PERSISTENT_HANDLES } else { &[] };
        let wrong = self.wrong_among(section, needed).chain(self.wrong_among(section, for_persistence));
        protections.map(problem).chain(wrong)
    }

    fn wrong_dfs_options(&self, section: &str) -> impl Iterator<Item = Problem> {
        self.wrong_among(GLOBAL, &[(HOST_MSDFS, true)]).chain(self.wrong_among(section, &NEEDED_FOR_DFS))
    }

    fn wrong_among(
        &self,
        section: &str,
        needed: &'static [(&'static str, bool)],
    ) -> impl Iterator<Item = Problem> {
        needed.iter().filter_map(move |&(option, needed)| {
            let found = self.parameter(section, option);
            (found != yes_or_no(needed)).then(|| self.wrong_option(section, option, needed))
        })
    }

    fn wrong_option(&self, section: &str, option: &'static str, needed: bool) -> Problem {
        let found = self.parameter(section, option).to_owned();
        Problem::WrongOption { share: section.to_owned(), option, found, needed }
    }
}

/// A boolean in testparm's format.
fn yes_or_no(value: bool) -> &'static str {
    if value { "Yes" } else { "No" }
}

/// The configuration cannot be read or does not allow durable handles.
#[derive(Debug, Error)]
pub enum ConfigError {
    /// Only some of the [`DATABASES_OF_OPENS`] are clustered.
    #[error("{} has \"ctdb:{local} = no\": remove it, or add \"ctdb:{shared} = no\"", smb_conf.display())]
    PartlyClustered {
        /// The path of `smb.conf`.
        smb_conf: PathBuf,
        /// A database that is clustered.
        shared: &'static str,
        /// A database that is not clustered.
        local: &'static str,
    },
    /// testparm has failed. It comes with every Samba (on Debian, in the package samba-common-bin).
    #[error("the configuration of Samba cannot be read")]
    Testparm(#[from] CommandError),
    /// An option in `[global]` prevents durable handles.
    #[error("{} does not allow durable handles: {problem}", smb_conf.display())]
    Wrong {
        /// The configuration file.
        smb_conf: PathBuf,
        /// The offending option and its value.
        problem: Problem,
    },
}

/// A problem in a configuration.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum Problem {
    /// An option has a value that prevents durable handles.
    #[error("[{share}] has \"{option} = {found}\"; set \"{option} = {}\"", if *needed { "yes" } else { "no" })]
    WrongOption {
        /// The share's section.
        share: String,
        /// The name of the option.
        option: &'static str,
        /// The configured or default value.
        found: String,
        /// The value that the option must have.
        needed: bool,
    },
    /// The administrator has chosen a protection against other programs that rules out durable handles.
    #[error(
        "[{share}] has \"{option} = Yes\", with which Samba grants no durable handle; without it, {cost}"
    )]
    KernelProtection {
        /// The share's section.
        share: String,
        /// The name of the option.
        option: &'static str,
        /// What happens without the option.
        cost: &'static str,
    },
    /// An option disables oplocks and leases, so no open can be durable.
    #[error("[{share}] has \"{option} = {found}\", with which no handle is durable; remove the option")]
    NoOplocks {
        /// The share's section.
        share: String,
        /// The name of the option.
        option: &'static str,
        /// The option's current value.
        found: String,
    },
    /// The same client would get another root directory after a failover.
    #[error("[{share}] has {variable} in its path, which changes in a failover; remove the variable")]
    ChangingPath {
        /// The share's section.
        share: String,
        /// The variable, such as `%h`.
        variable: &'static str,
    },
    /// `holdfast:durability` has an unknown value, which counts as `strict`.
    #[error("[{share}] has \"{DURABILITY} = {found}\"; set it to \"strict\" or \"{RELAXED}\"")]
    UnknownDurability {
        /// The share's section.
        share: String,
        /// The unrecognised value.
        found: String,
    },
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Output of testparm 4.17, shortened.
    const PRINTED: &str = "\
[global]
\tclustering = Yes
\tctdbd socket = /run/ctdb/ctdbd.socket
\tdurable handles = Yes
\tkernel oplocks = No
\tkernel share modes = No
\tlock directory = /run/samba
\tpath =\x20
\tposix locking = Yes

[data]
\tpath = /srv/a = b

[homes]
\tbrowseable = No

[scratch]
\tdurable handles = No
\tpath = /srv/scratch
";

    #[test]
    fn a_share_inherits_the_global_options() {
        let dump = TestparmOutput::parse(PRINTED);
        assert_eq!(dump.shares().collect::<Vec<_>>(), ["data", "homes", "scratch"]);
        assert_eq!(dump.parameter("data", "path"), "/srv/a = b");
        assert_eq!(dump.parameter("data", "lock directory"), "/run/samba");
        assert!(dump.is_set(GLOBAL, "clustering"));
        assert_eq!(dump.wrong_options("data").count(), 0);
        let wrong: Vec<_> = dump.wrong_options("scratch").map(|problem| problem.to_string()).collect();
        assert_eq!(wrong, ["[scratch] has \"durable handles = No\"; set \"durable handles = yes\""]);
    }

    #[test]
    fn only_a_continuously_available_share_must_do_without_posix_locking() {
        let dump = TestparmOutput::parse(&format!("{PRINTED}[always]\ncontinuous availability = Yes\n"));
        let wrong = |share| Vec::from_iter(dump.wrong_options(share).map(|problem| problem.to_string()));
        assert_eq!(wrong("data"), [""; 0]);
        assert_eq!(wrong("always"), ["[always] has \"posix locking = Yes\"; set \"posix locking = no\""]);
    }

    #[test]
    fn a_path_may_depend_on_the_client_but_not_on_the_server_or_the_time() {
        let problem = |variable| {
            let dump = TestparmOutput::parse(&format!("{PRINTED}[users]\npath = /srv/{variable}/mail\n"));
            dump.share("users").problems.pop()
        };
        for variable in ["%h", "%d", "%T", "%t"] {
            assert_eq!(problem(variable), Some(Problem::ChangingPath { share: "users".into(), variable }));
        }
        for variable in ["%H", "%D", "%U", "%S"] {
            assert_eq!(problem(variable), None);
        }
    }

    #[test]
    fn the_idmap_backend_of_the_own_domain_counts() {
        let member = "[global]\nsecurity = ADS\nworkgroup = Ours\nidmap config * : backend = tdb\n";
        let domain = |line| TestparmOutput::parse(&format!("{member}{line}")).domain().expect("a member");
        assert!(domain("").allocates_ids);
        assert!(domain("idmap config OTHER : backend = rid").allocates_ids);
        assert!(!domain("idmap config OURS : backend = rid").allocates_ids);
        assert_eq!(domain("idmap config OURS : range = 1 - 9"), domain("idmap config ours:range = 1-9"));
        assert_ne!(domain("idmap config ours:range = 2-9"), domain("idmap config ours:range = 1-9"));
        assert_eq!(TestparmOutput::parse(PRINTED).domain(), None);
    }

    #[test]
    fn a_dfs_root_needs_options_of_the_share_and_of_the_server() {
        let problems = |printed: &str| {
            let dump = TestparmOutput::parse(printed);
            dump.wrong_dfs_options("dfs").map(|problem| problem.to_string()).collect::<Vec<_>>()
        };
        let defaults = "[global]\nmsdfs root = No\nmsdfs shuffle referrals = No\n";
        let right = format!("{defaults}host msdfs = Yes\n[dfs]\nmsdfs root = Yes\n");
        assert_eq!(problems(&right), Vec::<String>::new());
        let wrong = format!("{defaults}host msdfs = No\n[dfs]\nmsdfs shuffle referrals = Yes\n");
        assert_eq!(
            problems(&wrong),
            [
                "[global] has \"host msdfs = No\"; set \"host msdfs = yes\"",
                "[dfs] has \"msdfs root = No\"; set \"msdfs root = yes\"",
                "[dfs] has \"msdfs shuffle referrals = Yes\"; set \"msdfs shuffle referrals = no\"",
            ]
        );
    }

    #[test]
    fn a_path_with_a_variable_stands_for_several() {
        let share =
            |path: &str| ShareSection { path: path.into(), ..TestparmOutput::parse(PRINTED).share("data") };
        let plain = share("/srv/data");
        assert!(plain.has_fixed_path() && plain.may_be_at("/srv/data") && !plain.may_be_at("/srv/data/x"));
        let home = share("/srv/homes/%S");
        assert!(!home.has_fixed_path() && home.may_be_at("/srv/homes/ann") && !home.may_be_at("/srv/data"));
        assert!(!share("").has_fixed_path() && share("").may_be_at("/home/ann"));
        let fixed = |path: &str| share(path).fixed_directory().map(|fixed| fixed.to_string());
        assert_eq!(
            ["/srv/x/", "/srv/of-%U", "/"].map(fixed),
            ["/srv/x", "/srv", "/"].map(|path| Some(path.to_owned()))
        );
        assert_eq!(["", "%H", "/%m"].map(fixed), [None, None, None]);
    }
}
