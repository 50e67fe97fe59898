//! The certificate authority (CA) of a cluster. The CA is stored as a directory of files, on which the
//! command `holdfast pki` operates.
//!
//! ```text
//!  ca.pem, ca.key       the CA. The key is only needed to issue, renew and revoke.
//!  revoked.pem          the revoked certificates, signed by the CA
//!  node-2/              the files for one owner (see crate::tls), to be copied to its machine
//!  issued/, revoked/    every certificate that the CA has signed, without its key
//!  issued/node-2.newest the owner's public keys, the newest last. Older ones are not renewed.
//!  tokens/              the hashes of the join tokens
//!  reserved/            an empty file for each id that only a file server may get
//! ```
//!
//! Each file server has a copy, and [merges](Authority::merge) the records of the others into it. Tokens and
//! the owners' directories stay where they were made.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::ops::Range;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::{Context, ensure};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose, PublicKeyData,
    RevokedCertParams, SerialNumber, SignatureAlgorithm,
};
use time::OffsetDateTime;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};

use crate::tls::{
    self, CA_FILE, CERTIFICATE_FILE, CLOCKS_DIFFER_BY, KEY_FILE, PRIVATE, PUBLIC, REVOKED_FILE, serial, write,
};
use crate::{CertificateName, Role};

/// The name of the CA's directory, which is a sibling of the node's certificate directory.
pub const PKI_DIR: &str = "pki";
/// The private key of the CA.
const CA_KEY_FILE: &str = "ca.key";
/// The directory with all valid certificates.
const ISSUED_DIR: &str = "issued";
/// The directory with all revoked certificates.
const REVOKED_DIR: &str = "revoked";

/// The directory with the ids that only a file server may get.
pub const RESERVED_DIR: &str = "reserved";
/// The directories that are the same in all copies of the CA.
const SHARED_DIRS: [&str; 3] = [ISSUED_DIR, REVOKED_DIR, RESERVED_DIR];
/// The extension of the file with an owner's public keys.
const KEYS_SUFFIX: &str = "newest";

/// The unit in which the validity of a certificate is given.
pub const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// How long certificates are valid by default, in days.
pub const VALID_FOR_DAYS: u32 = 730;
/// How long certificates are valid by default.
pub const VALID_FOR: Duration = DAY.saturating_mul(VALID_FOR_DAYS);

/// How long the CA and its revocation list are valid. Nodes do not check this, but other programs may.
const CA_VALID_FOR: Duration = Duration::from_secs(20 * 365 * 24 * 60 * 60);

/// The certificate authority of a cluster.
#[derive(Debug)]
pub struct Authority {
    dir: PathBuf,
}

/// A certificate that an authority has signed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Issued {
    /// The name in the certificate.
    pub name: CertificateName,
    /// When the certificate expires.
    pub ends: SystemTime,
    /// Whether the certificate was revoked.
    pub is_revoked: bool,
}

/// Who holds the certificate for a given name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Holder {
    /// The name has never had a certificate.
    Nobody,
    /// The newest certificate for the name has the public key that was passed to `holder`, and is not
    /// revoked.
    ThisKey,
    /// The name's certificate is for another key, or is revoked.
    Another,
}

impl Authority {
    /// The authority in this directory.
    #[must_use]
    pub fn at(dir: &Path) -> Self {
        Self { dir: dir.to_owned() }
    }

    /// The authority in the directory next to `tls`, which is a node's certificate directory.
    #[must_use]
    pub fn beside(tls: &Path) -> Self {
        Self { dir: tls.with_file_name(PKI_DIR) }
    }

    /// Whether the CA's private key is on this machine. An administrator may keep the key offline.
    #[must_use]
    pub fn has_key(&self) -> bool {
        self.dir.join(CA_KEY_FILE).exists()
    }

    /// The directory of the CA.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Makes a new authority.
    ///
    /// # Errors
    ///
    /// Fails if the directory already contains an authority, or cannot be written.
    pub fn init(&self) -> anyhow::Result<()> {
        self.init_with(&KeyPair::generate()?)
    }

    /// Creates an authority whose key is derived from `seed`. Authorities with the same seed accept each
    /// other's certificates.
    ///
    /// # Errors
    ///
    /// Fails in the same cases as [`Self::init`].
    pub fn init_from_seed(&self, seed: &[u8; 32]) -> anyhow::Result<()> {
        self.init_with(&key_from_seed(seed)?)
    }

    /// Whether the CA's key was derived from this seed.
    ///
    /// # Errors
    ///
    /// Fails if the CA's key cannot be read.
    pub fn has_seed(&self, seed: &[u8; 32]) -> anyhow::Result<bool> {
        Ok(self.issuer()?.key().public_key_raw() == key_from_seed(seed)?.public_key_raw())
    }

    fn init_with(&self, key: &KeyPair) -> anyhow::Result<()> {
        let key_file = self.dir.join(CA_KEY_FILE);
        ensure!(
            !key_file.exists(),
            "{} exists: this cluster already has a certificate authority, and a second one would not be accepted",
            key_file.display()
        );
        for dir in [ISSUED_DIR, REVOKED_DIR] {
            make_private_dir(&self.dir.join(dir))?;
        }
        let certificate = ca_params(key).self_signed(key)?;
        write(&self.dir.join(CA_FILE), &certificate.pem(), PUBLIC)?;
        write(&key_file, &key.serialize_pem(), PRIVATE)?;
        self.write_revoked()
    }

    /// Whether a name has a certificate that is not revoked.
    ///
    /// # Errors
    ///
    /// Fails if the directory has no authority.
    pub fn has_issued(&self, name: &CertificateName) -> anyhow::Result<bool> {
        Ok(!self.certificates(ISSUED_DIR, Some(name))?.is_empty())
    }

    /// Makes a certificate with a new key, and returns its directory.
    ///
    /// # Errors
    ///
    /// Fails if the authority cannot be read, or the directory cannot be written.
    pub fn issue(&self, name: &CertificateName, valid_until: SystemTime) -> anyhow::Result<PathBuf> {
        let _lock = self.lock()?;
        let key = KeyPair::generate_for(KEY_ALGORITHM)?;
        let certificate = self.sign(name, &key, valid_until.min(SystemTime::now())..valid_until)?;
        let dir = self.dir.join(name.to_string());
        make_private_dir(&dir)?;
        write(&dir.join(KEY_FILE), &key.serialize_pem(), PRIVATE)?;
        write(&dir.join(CERTIFICATE_FILE), &certificate, PUBLIC)?;
        for file in [CA_FILE, REVOKED_FILE] {
            write(&dir.join(file), &read(&self.dir.join(file))?, PUBLIC)?;
        }
        self.note_newest_key(name, key.der_bytes())?;
        Ok(dir)
    }

    /// Issues a certificate for `key`, which is a result of [`public_key`], and returns the certificate in
    /// PEM format. The matching private key stays with its owner.
    ///
    /// # Errors
    ///
    /// Fails if the authority cannot be read or written.
    pub fn certify(&self, name: &CertificateName, key: [u8; 65]) -> anyhow::Result<String> {
        let _lock = self.lock()?;
        // Record `key` before signing. If this call then fails and the owner of the key retries, `holder`
        // recognises it as the same owner.
        self.note_newest_key(name, &key)?;
        let now = SystemTime::now();
        self.sign(name, &PublicKey(key.into(), KEY_ALGORITHM), now..now + VALID_FOR)
    }

    /// Determines whether the certificate name is unused, belongs to the given [`public_key`], or is
    /// otherwise taken.
    ///
    /// # Errors
    ///
    /// Fails if the authority cannot be read.
    pub fn holder(&self, name: &CertificateName, key: [u8; 65]) -> anyhow::Result<Holder> {
        if self.has_issued(name)? {
            let is_newest = self.newest_key(name)? == Some(hex(&key));
            return Ok(if is_newest { Holder::ThisKey } else { Holder::Another });
        }
        Ok(if self.certificates(REVOKED_DIR, Some(name))?.is_empty() {
            Holder::Nobody
        } else {
            Holder::Another
        })
    }

    /// The certificate and the key of the authority itself.
    pub(crate) fn credentials(&self) -> anyhow::Result<(CertificateDer<'static>, PrivateKeyDer<'static>)> {
        ensure!(self.has_key(), "a machine wants to join, but {} has no {CA_KEY_FILE}", self.dir.display());
        Ok((tls::read(&self.dir.join(CA_FILE))?.remove(0), tls::read(&self.dir.join(CA_KEY_FILE))?.remove(0)))
    }

    /// Excludes other writers until the result is dropped. The sidecar changes the records while
    /// `holdfast pki` or a container's entry point does.
    fn lock(&self) -> anyhow::Result<fs::File> {
        let dir = fs::File::open(&self.dir).with_context(|| self.is_no_authority())?;
        dir.lock().with_context(|| format!("cannot lock {}", self.dir.display()))?;
        Ok(dir)
    }

    fn is_no_authority(&self) -> String {
        format!("{} is not a certificate authority; `holdfast pki init` makes one", self.dir.display())
    }

    fn keys_file(&self, name: &CertificateName) -> PathBuf {
        self.dir.join(ISSUED_DIR).join(format!("{name}.{KEYS_SUFFIX}"))
    }

    /// The public keys that an owner has had, the newest last, each with its rank.
    fn keys_of(&self, name: &CertificateName) -> anyhow::Result<Vec<(u64, String)>> {
        let file = self.keys_file(name);
        Ok(if file.exists() { parse_keys(&read(&file)?) } else { Vec::new() })
    }

    fn newest_key(&self, name: &CertificateName) -> anyhow::Result<Option<String>> {
        Ok(self.keys_of(name)?.pop().map(|(_, key)| key))
    }

    fn note_newest_key(&self, name: &CertificateName, key: &[u8]) -> anyhow::Result<()> {
        let mut keys = self.keys_of(name)?;
        // The time orders this key after those that only other copies of the CA know.
        let rank = keys.last().map_or(0, |(rank, _)| rank + 1).max(support::os::unix_ms());
        keys.retain(|(_, known)| *known != hex(key));
        keys.push((rank, hex(key)));
        write(&self.keys_file(name), &format_keys(&keys), PUBLIC)
    }

    /// Returns the files that all copies of the CA share, by their paths in its directory. This includes its
    /// private key. Returns nothing if that key is not on this machine.
    ///
    /// # Errors
    ///
    /// Fails if the authority cannot be read.
    pub fn shared_files(&self) -> anyhow::Result<BTreeMap<String, String>> {
        if !self.has_key() {
            return Ok(BTreeMap::new());
        }
        let mut paths = Vec::from([CA_FILE, CA_KEY_FILE].map(str::to_owned));
        for dir in SHARED_DIRS.into_iter().filter(|dir| self.dir.join(dir).exists()) {
            for file in fs::read_dir(self.dir.join(dir))? {
                paths.extend(
                    Some(format!("{dir}/{}", file?.file_name().display())).filter(|it| is_record(it)),
                );
            }
        }
        paths.into_iter().map(|path| Ok((path.clone(), read(&self.dir.join(path))?))).collect()
    }

    /// Adds the [shared files](Self::shared_files) of another copy to this one, which is made if it does not
    /// exist. A revocation is never undone. Does nothing if an
    /// administrator has taken the key off this machine.
    ///
    /// # Errors
    ///
    /// Fails if the files are of another CA, or if the authority cannot be read or written.
    pub fn merge(&self, theirs: &BTreeMap<String, String>) -> anyhow::Result<()> {
        let Some((certificate, key)) = theirs.get(CA_FILE).zip(theirs.get(CA_KEY_FILE)) else {
            return Ok(());
        };
        if !self.dir.exists() {
            // The directory appears whole, because one without a key would be left alone.
            let new = Self::at(&self.dir.with_extension("new"));
            SHARED_DIRS.iter().try_for_each(|dir| make_private_dir(&new.dir.join(dir)))?;
            write(&new.dir.join(CA_FILE), certificate, PUBLIC)?;
            write(&new.dir.join(CA_KEY_FILE), key, PRIVATE)?;
            new.merge(theirs)?;
            return fs::rename(&new.dir, &self.dir)
                .with_context(|| format!("cannot create {}", self.dir.display()));
        }
        let _lock = self.lock()?;
        let own = self.shared_files()?;
        let Some(own_key) = own.get(CA_KEY_FILE) else { return Ok(()) };
        ensure!(own_key == key, "another file server has another CA: remove the older one's directory");
        let mut has_revoked = false;
        for (path, text) in theirs.iter().filter(|(path, _)| is_record(path)) {
            let (dir, file) = path.split_once('/').unwrap_or_default();
            let merged = match own.get(path) {
                None if dir == ISSUED_DIR && self.dir.join(REVOKED_DIR).join(file).exists() => None,
                None => Some(text.clone()),
                Some(own) if file.ends_with(KEYS_SUFFIX) => {
                    Some(merge_keys(own, text)).filter(|it| it != own)
                }
                Some(_) => None,
            };
            if let Some(merged) = merged {
                make_private_dir(&self.dir.join(dir))?;
                write(&self.dir.join(path), &merged, PUBLIC)?;
                has_revoked |= dir == REVOKED_DIR;
            }
            if dir == REVOKED_DIR && self.dir.join(ISSUED_DIR).join(file).exists() {
                fs::remove_file(self.dir.join(ISSUED_DIR).join(file))?;
            }
        }
        // The times show a merge that was interrupted before this step.
        let changed_at = |name| fs::metadata(self.dir.join(name)).and_then(|it| it.modified()).ok();
        has_revoked |= changed_at(REVOKED_DIR) >= changed_at(REVOKED_FILE);
        if has_revoked { self.write_revoked() } else { Ok(()) }
    }

    /// Renews a certificate for a caller that cannot prove who it is, because its certificate has expired.
    /// The result is useless without the private key. A certificate that is not due is not signed again.
    ///
    /// # Errors
    ///
    /// Fails if the certificate is unknown, revoked or replaced.
    pub fn extend_if_due(&self, name: &CertificateName, serial: &[u8]) -> anyhow::Result<String> {
        let verifier = tls::verifier(tls::read_roots(&self.dir.join(CA_FILE))?, Vec::new())?;
        let record = self.record(ISSUED_DIR, name, serial);
        let known =
            tls::read::<CertificateDer<'_>>(&record).ok().and_then(|it| tls::validity(&*verifier, &it).ok());
        match known.is_some_and(|known| known.lasts(known.lifetime / 3)) {
            true => read(&record),
            false => self.extend(name, serial),
        }
    }

    /// Renews an unrevoked certificate of `name`, and returns the new certificate in PEM format. It has the
    /// same lifetime as the old certificate, counted from now.
    ///
    /// The renewed certificate has the same key as the old one. It also has the same serial number, because
    /// rcgen derives the serial number from the key. So any copy of the CA can revoke the renewed
    /// certificate, even a copy restored from a backup that was made before this call.
    ///
    /// # Errors
    ///
    /// Fails if the certificate is unknown, revoked or replaced, or the key of the CA is missing.
    pub fn extend(&self, name: &CertificateName, serial: &[u8]) -> anyhow::Result<String> {
        let _lock = self.lock()?;
        let [record, revoked] = [ISSUED_DIR, REVOKED_DIR].map(|dir| self.record(dir, name, serial));
        ensure!(!revoked.exists(), "this certificate of {name} is revoked");
        ensure!(record.exists(), "{} has not issued this certificate to {name}", self.dir.display());
        let chain = tls::read::<CertificateDer<'_>>(&record)?;
        let verifier = tls::verifier(tls::read_roots(&self.dir.join(CA_FILE))?, Vec::new())?;
        let key =
            PublicKey::of(&chain[0]).with_context(|| format!("{} has no ECDSA key", record.display()))?;
        let is_replaced = self.newest_key(name)?.is_some_and(|newest| newest != hex(key.der_bytes()));
        ensure!(!is_replaced, "{name} has got a new key; copy its new files to the node");
        let now = SystemTime::now();
        self.sign(name, &key, now..now + tls::validity(&*verifier, &chain)?.lifetime)
    }

    /// Signs and records a certificate, and returns it in PEM.
    fn sign(
        &self,
        name: &CertificateName,
        key: &impl PublicKeyData,
        valid: Range<SystemTime>,
    ) -> anyhow::Result<String> {
        let mut params = CertificateParams::new(tls::dns_names(name))?;
        params.distinguished_name = common_name(name.to_string());
        params.not_before = (valid.start - CLOCKS_DIFFER_BY).into();
        params.not_after = valid.end.into();
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if name.role == Role::Node {
            params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
        }
        let certificate = params.signed_by(key, &self.issuer()?)?;
        // Record the certificate before returning it, because the CA can revoke only recorded certificates.
        write(&self.record(ISSUED_DIR, name, &serial(certificate.der())?), &certificate.pem(), PUBLIC)?;
        Ok(certificate.pem())
    }

    /// The file of a certificate in `dir` (`issued` or `revoked`).
    fn record(&self, dir: &str, name: &CertificateName, serial: &[u8]) -> PathBuf {
        self.dir.join(dir).join(format!("{name}.{}.pem", hex(serial)))
    }

    /// Revokes all certificates with these names. After a partial failure, a retry completes the work.
    ///
    /// # Errors
    ///
    /// Fails if one of the names never had a certificate; nothing is revoked then. It also fails if the
    /// authority cannot be read or written.
    pub fn revoke(&self, names: &[CertificateName]) -> anyhow::Result<()> {
        let _lock = self.lock()?;
        // Collect into a set, because a name may be given twice.
        let mut certificates = BTreeSet::new();
        for name in names {
            let of_name = self.certificates(ISSUED_DIR, Some(name))?;
            // Also accept a name whose certificates are already in `REVOKED_DIR`. An earlier call may have
            // moved them there, and then been interrupted before it added them to the CRL.
            let has_any = !of_name.is_empty() || !self.certificates(REVOKED_DIR, Some(name))?.is_empty();
            ensure!(has_any, "{name} has no certificate to revoke");
            certificates.extend(of_name.into_iter().map(|(_, path)| path));
        }
        for path in certificates {
            let file = path.file_name().context("a certificate has a name")?;
            fs::rename(&path, self.dir.join(REVOKED_DIR).join(file))
                .with_context(|| format!("cannot move {}", path.display()))?;
        }
        self.write_revoked()
    }

    /// All certificates: first the unrevoked ones, then the revoked ones, each sorted by name.
    ///
    /// # Errors
    ///
    /// Fails if the authority cannot be read.
    pub fn list(&self) -> anyhow::Result<Vec<Issued>> {
        let verifier = tls::verifier(tls::read_roots(&self.dir.join(CA_FILE))?, Vec::new())?;
        let mut list = Vec::new();
        for (dir, is_revoked) in [(ISSUED_DIR, false), (REVOKED_DIR, true)] {
            for (name, path) in self.certificates(dir, None)? {
                let ends = tls::validity(&*verifier, &tls::read::<CertificateDer<'_>>(&path)?)?.ends;
                list.push(Issued { name, ends, is_revoked });
            }
        }
        Ok(list)
    }

    /// Returns the name and the file path of each certificate in `dir` (`issued` or `revoked`), sorted by
    /// name.
    fn certificates(
        &self,
        dir: &str,
        of: Option<&CertificateName>,
    ) -> anyhow::Result<Vec<(CertificateName, PathBuf)>> {
        let dir = self.dir.join(dir);
        let files = fs::read_dir(&dir).with_context(|| self.is_no_authority())?;
        let mut certificates = Vec::new();
        for file in files {
            let path = file?.path();
            let name = path
                .file_name()
                .and_then(|name| name.to_str()?.strip_suffix(".pem")?.split('.').next()?.parse().ok());
            certificates.extend(name.map(|name: CertificateName| (name, path)));
        }
        certificates.retain(|(name, _)| of.is_none_or(|of| of == name));
        certificates.sort_by_key(|(_, path)| path.clone());
        Ok(certificates)
    }

    /// Checks that the CA's key is usable.
    ///
    /// # Errors
    ///
    /// Fails if the key is missing or damaged.
    pub fn check_key(&self) -> anyhow::Result<()> {
        self.issuer().map(drop)
    }

    fn issuer(&self) -> anyhow::Result<Issuer<'static, KeyPair>> {
        let file = self.dir.join(CA_KEY_FILE);
        let key =
            KeyPair::from_pem(&read(&file)?).with_context(|| format!("{} has no key", file.display()))?;
        Ok(Issuer::new(ca_params(&key), key))
    }

    /// Writes the list of revoked certificates.
    fn write_revoked(&self) -> anyhow::Result<()> {
        let now = OffsetDateTime::now_utc();
        let mut revoked_certs = Vec::new();
        for (_, path) in self.certificates(REVOKED_DIR, None)? {
            let certificate = tls::read::<CertificateDer<'_>>(&path)?.remove(0);
            revoked_certs.push(RevokedCertParams {
                serial_number: serial(&certificate)?.into(),
                revocation_time: now,
                reason_code: None,
                invalidity_date: None,
            });
        }
        let list = CertificateRevocationListParams {
            this_update: now,
            next_update: now + CA_VALID_FOR,
            // Use the time as the CRL number, because the number must increase with each list.
            crl_number: now.unix_timestamp().to_be_bytes().to_vec().into(),
            issuing_distribution_point: None,
            revoked_certs,
            key_identifier_method: KeyIdMethod::Sha256,
        };
        write(&self.dir.join(REVOKED_FILE), &list.signed_by(&self.issuer()?)?.pem()?, PUBLIC)
    }
}

/// Whether `path` names a finished file directly in one of [`SHARED_DIRS`].
fn is_record(path: &str) -> bool {
    path.split_once('/').is_some_and(|(dir, file)| {
        SHARED_DIRS.contains(&dir)
            && !file.is_empty()
            && !file.contains('/')
            && !file.starts_with('.')
            && !file.ends_with(".new")
    })
}

/// The name in the certificate of a node.
#[must_use]
pub fn node_certificate(id: u64) -> CertificateName {
    CertificateName { role: Role::Node, which: id.to_string() }
}

/// As strong as the Ed25519 key of the CA. `ring` has no assembly code for P-384, whose handshakes are slow.
const KEY_ALGORITHM: &SignatureAlgorithm = &rcgen::PKCS_ECDSA_P256_SHA256;

/// Makes the private key of a node, in PEM.
///
/// # Errors
///
/// Fails if the system has no random numbers.
pub fn new_private_key() -> anyhow::Result<String> {
    Ok(KeyPair::generate_for(KEY_ALGORITHM)?.serialize_pem())
}

/// Returns the public key that belongs to a private key from [`new_private_key`].
///
/// # Errors
///
/// Fails if the text is not a P-256 private key in PEM.
pub fn public_key(private_key: &str) -> anyhow::Result<[u8; 65]> {
    Ok(KeyPair::from_pem(private_key)?.der_bytes().try_into()?)
}

/// An uncompressed point, and the algorithm for its curve.
struct PublicKey(Vec<u8>, &'static SignatureAlgorithm);

impl PublicKey {
    /// Returns the key of a certificate. A restored backup may have keys on the curve P-384.
    fn of(certificate: &CertificateDer<'_>) -> Option<Self> {
        let info = webpki::EndEntityCert::try_from(certificate).ok()?.subject_public_key_info();
        [(65, KEY_ALGORITHM), (97, &rcgen::PKCS_ECDSA_P384_SHA384)].into_iter().find_map(
            |(bytes, algorithm)| {
                let key = Self(info[info.len().checked_sub(bytes)?..].to_vec(), algorithm);
                (key.subject_public_key_info() == *info).then_some(key)
            },
        )
    }
}

impl PublicKeyData for PublicKey {
    fn der_bytes(&self) -> &[u8] {
        &self.0
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        self.1
    }
}

/// Derives a key from a seed. The algorithm is Ed25519, because any 32 bytes are a valid Ed25519 private key.
fn key_from_seed(seed: &[u8; 32]) -> anyhow::Result<KeyPair> {
    /// The fixed bytes that precede an Ed25519 private key in its PKCS #8 encoding (RFC 8410, section 7).
    const HEADER: &[u8] = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";

    Ok(KeyPair::try_from([HEADER, seed].concat())?)
}

/// The parameters of the CA certificate. Its name is derived from its key, so two CAs have different names.
fn ca_params(key: &KeyPair) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name =
        common_name(format!("Holdfast CA {:08x}", crc32fast::hash(key.public_key_raw())));
    params.not_before = (SystemTime::now() - CLOCKS_DIFFER_BY).into();
    params.not_after = (SystemTime::now() + CA_VALID_FOR).into();
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

fn common_name(name: String) -> DistinguishedName {
    let mut distinguished = DistinguishedName::new();
    distinguished.push(DnType::CommonName, name);
    distinguished
}

fn make_private_dir(path: &Path) -> anyhow::Result<()> {
    let made = fs::DirBuilder::new().recursive(true).mode(0o700).create(path);
    made.with_context(|| format!("cannot create {}", path.display()))
}

fn read(path: &Path) -> anyhow::Result<String> {
    fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))
}

fn hex(bytes: &[u8]) -> String {
    SerialNumber::from_slice(bytes).to_string().replace(':', "")
}

/// Reads a file of keys. Each line is a key in hex, and may end with a space and its rank.
fn parse_keys(text: &str) -> Vec<(u64, String)> {
    let fields = text.lines().map(|line| line.split_once(' ').unwrap_or((line, "")));
    fields.map(|(key, rank)| (rank.parse().unwrap_or(0), key.to_owned())).collect()
}

fn format_keys(keys: &[(u64, String)]) -> String {
    keys.iter().map(|(rank, key)| format!("{key} {rank}\n")).collect()
}

/// The union of two files of keys.
fn merge_keys(own: &str, theirs: &str) -> String {
    let mut keys = parse_keys(own);
    let new = Vec::from_iter(parse_keys(theirs).into_iter().filter(|key| !keys.contains(key)));
    keys.extend(new);
    keys.sort_by_key(|(rank, _)| *rank);
    format_keys(&keys)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;
    use crate::tls::Tls;

    #[test]
    fn certificates_are_issued_renewed_and_revoked() {
        let dir = tempfile::tempdir().expect("a directory");
        let authority = Authority::at(dir.path());
        let name = "node-2".parse().expect("a name");
        let issue = || authority.issue(&name, SystemTime::now() + 30 * DAY);
        let error = authority.has_issued(&name).expect_err("there is no authority").to_string();
        assert!(error.contains("`holdfast pki init` makes one"), "{error}");
        authority.init().expect("a new one");
        let error = authority.init().expect_err("there is one").to_string();
        assert!(error.contains("already has a certificate authority"), "{error}");

        assert!(!authority.has_issued(&name).expect("an authority"));
        let files = issue().expect("a new name");
        assert_eq!(issue().expect("a renewal"), files);
        assert!(authority.has_issued(&name).expect("an authority"));
        assert_eq!(Tls::load(&files).expect("they fit together").name(), name);
        for key in [files.join(KEY_FILE), dir.path().join(CA_KEY_FILE)] {
            assert_eq!(key.metadata().expect("a key").permissions().mode() & 0o777, 0o600);
        }

        let key = dir.path().join(CA_KEY_FILE);
        let elsewhere = dir.path().join("elsewhere");
        fs::rename(&key, &elsewhere).expect("a file");
        let twice = [name.clone(), name.clone()];
        let error = authority.revoke(&twice).expect_err("the list cannot be signed").to_string();
        assert!(error.contains(CA_KEY_FILE), "{error}");
        fs::rename(&elsewhere, &key).expect("a file");
        authority.revoke(&twice).expect("the key is back");
        authority.revoke(&["node-3".parse().expect("a name")]).expect_err("it has none");
        fs::copy(dir.path().join(REVOKED_FILE), files.join(REVOKED_FILE)).expect("a file");
        let error = Tls::load(&files).expect_err("it is revoked");
        assert!(support::error_chain::chain(error.as_ref()).to_string().contains("Revoked"), "{error:?}");
        issue().expect("a new one");
        Tls::load(&files).expect("the new one is not revoked");

        let list = authority.list().expect("an authority");
        assert_eq!(list.iter().map(|issued| issued.is_revoked).collect::<Vec<_>>(), [false, true, true]);
        let left = list[0].ends.duration_since(SystemTime::now()).expect("it is valid");
        assert!((29 * DAY..=30 * DAY).contains(&left), "{left:?}");
    }

    /// A pod that has lost its volume derives the same CA again, without its records.
    #[test]
    fn copies_agree_on_the_newest_key_and_another_ca_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        let [old, new, other] = ["old", "new", "other"].map(|name| Authority::at(&dir.path().join(name)));
        let name = "node-2".parse().unwrap();
        for (authority, seed) in [(&old, 1), (&new, 1), (&other, 2)] {
            authority.init_from_seed(&[seed; 32]).unwrap();
        }
        write(&old.keys_file(&name), "aa 1\nbb 2\n", PUBLIC).unwrap();
        new.issue(&name, SystemTime::now() + DAY).unwrap();
        let newest = new.newest_key(&name).unwrap();
        for (to, from) in [(&new, &old), (&old, &new)] {
            to.merge(&from.shared_files().unwrap()).unwrap();
            assert_eq!(to.newest_key(&name).unwrap(), newest);
        }
        old.merge(&other.shared_files().unwrap()).unwrap_err();
    }

    /// All containers issue a certificate with the same name, while their sidecars merge the records.
    #[test]
    fn a_merge_and_an_issue_at_the_same_time_lose_no_key() {
        const ROUNDS: usize = 30;
        let dir = tempfile::tempdir().unwrap();
        let [own, other] = ["own", "other"].map(|name| Authority::at(&dir.path().join(name)));
        let name = "operator-entry-point".parse().unwrap();
        let issue = |authority: &Authority| authority.issue(&name, SystemTime::now() + DAY).unwrap();
        for authority in [&own, &other] {
            authority.init_from_seed(&[1; 32]).unwrap();
        }
        std::thread::scope(|scope| {
            scope.spawn(|| (0..ROUNDS).for_each(|_| drop(issue(&own))));
            for _ in 0..ROUNDS {
                issue(&other);
                own.merge(&other.shared_files().unwrap()).unwrap();
            }
        });
        assert_eq!(own.keys_of(&name).unwrap().len(), 2 * ROUNDS);
    }

    #[test]
    fn a_certificate_that_a_wrong_clock_has_dated_in_the_future_is_renewed() {
        let dir = tempfile::tempdir().unwrap();
        let (authority, tls) = aged(dir.path(), 300);
        let key = KeyPair::from_pem(&read(&tls.dir().join(KEY_FILE)).unwrap()).unwrap();
        let then = SystemTime::now() + 3650 * DAY;
        let future = authority.sign(&tls.name(), &key, then..then + 730 * DAY).unwrap();
        fs::write(tls.dir().join(CERTIFICATE_FILE), future).unwrap();

        let (name, serial) = tls::expired(tls.dir()).unwrap();
        tls::replace(tls.dir(), &authority.extend_if_due(&name, &serial).unwrap()).unwrap();
        Tls::load(tls.dir()).unwrap();
    }

    /// Creates an authority, and gives node 2 a 730-day certificate that expires in `left` days.
    fn aged(dir: &Path, left: u32) -> (Authority, Tls) {
        let authority = Authority::at(dir);
        let name = "node-2".parse().expect("a name");
        authority.init().expect("a new one");
        let ends = SystemTime::now() + left * DAY;
        let files = authority.issue(&name, ends).expect("a certificate");
        let key = KeyPair::from_pem(&read(&files.join(KEY_FILE)).expect("a file")).expect("a key");
        let old = authority.sign(&name, &key, ends - 730 * DAY..ends).expect("a certificate");
        fs::write(files.join(CERTIFICATE_FILE), old).expect("a file");
        (authority, Tls::load(&files).expect("it is valid"))
    }

    #[test]
    fn a_failing_renewal_is_a_note_for_months_and_then_a_warning() {
        for (left, expected) in
            [(245, None), (242, Some("advice")), (46, Some("advice")), (44, Some("certificate"))]
        {
            let dir = tempfile::tempdir().expect("a directory");
            let (_, tls) = aged(dir.path(), left);
            *tls.renewal_failure.lock() = tls.serial_to_renew().map(|_| "why".to_owned());
            let found = tls.findings().pop();
            assert_eq!(found.as_ref().map(|found| &*found.id), expected, "{left}");
            let end = format!("expires in {} days; why; renew it with `holdfast pki renew`", left - 1);
            assert!(found.iter().all(|found| found.text.ends_with(&end)), "{found:?}");
        }
    }

    #[test]
    fn the_key_of_a_certificate_is_found_on_both_curves() {
        for algorithm in [KEY_ALGORITHM, &rcgen::PKCS_ECDSA_P384_SHA384] {
            let key = KeyPair::generate_for(algorithm).expect("a key");
            let certificate = CertificateParams::default().self_signed(&key).expect("a certificate");
            let found = PublicKey::of(certificate.der()).expect("a known curve");
            assert_eq!(found.subject_public_key_info(), key.subject_public_key_info());
        }
    }

    #[test]
    fn a_certificate_is_extended_only_for_its_owner_and_stays_revocable() {
        let dir = tempfile::tempdir().expect("a directory");
        let (authority, tls) = aged(dir.path(), 100);
        let name = tls.name();
        let number = tls.serial_to_renew().expect("it is due");
        let file = tls.dir().join(CERTIFICATE_FILE);
        let old = read(&file).expect("a file");
        authority.extend(&"node-3".parse().expect("a name"), &number).expect_err("it is of another node");

        let key = KeyPair::generate().expect("a key");
        let for_other_key = authority.sign(&name, &key, SystemTime::now()..SystemTime::now() + 730 * DAY);
        for unusable in ["", &old, &for_other_key.expect("a certificate")] {
            tls.install(unusable).expect_err("it is no renewal");
            assert_eq!(read(&file).expect("a file"), old);
        }
        tls.install(&authority.extend(&name, &number).expect("its own")).expect("it fits the key");
        assert!((729 * DAY..=730 * DAY).contains(&tls.valid_for()), "{:?}", tls.valid_for());

        // Put the old record back, to simulate a CA that was restored from a backup made before the renewal.
        fs::write(authority.record(ISSUED_DIR, &name, &number), old).expect("a file");
        assert_eq!(authority.list().expect("an authority").len(), 2, "one record for each key");
        authority.revoke(std::slice::from_ref(&name)).expect("it has one");
        let error = authority.extend(&name, &number).expect_err("it is revoked").to_string();
        assert!(error.contains("is revoked"), "{error}");
        fs::copy(dir.path().join(REVOKED_FILE), tls.dir().join(REVOKED_FILE)).expect("a file");
        Tls::load(tls.dir()).expect_err("the extended certificate is revoked, too");
    }

    #[test]
    fn a_replaced_key_expires() {
        let dir = tempfile::tempdir().expect("a directory");
        let (authority, tls) = aged(dir.path(), 100);
        let name = tls.name();
        let number = tls.serial_to_renew().expect("it is due");
        authority.issue(&name, SystemTime::now() + DAY).expect("a new key");
        let error = authority.extend(&name, &number).expect_err("it is replaced").to_string();
        assert!(error.contains("has got a new key"), "{error}");
    }

    #[test]
    fn expired_certificates_and_those_of_another_authority_are_refused_with_the_reason() {
        let dir = tempfile::tempdir().expect("a directory");
        let [ours, theirs] = ["ours", "theirs"].map(|name| Authority::at(&dir.path().join(name)));
        let name = "viewer-x".parse().expect("a name");
        let expected = |authority: &Authority, until, expected: &str| {
            let files = authority.issue(&name, until).expect("a certificate");
            fs::copy(ours.dir.join(CA_FILE), files.join(CA_FILE)).expect("a file");
            let error = Tls::load(&files).expect_err("it is refused");
            let error = support::error_chain::chain(error.as_ref()).to_string();
            assert!(error.contains(expected), "{error}");
        };
        ours.init().expect("a new one");
        theirs.init().expect("a new one");
        expected(&ours, SystemTime::now() - DAY, "certificate expired");
        expected(&theirs, SystemTime::now() + DAY, "UnknownIssuer");
    }
}
