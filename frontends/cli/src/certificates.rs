//! Creates a cluster's certificate authority, certificates and token. Only the owner can read keys.

use std::fs;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use api::ExitClass;
use api::config::TlsSection;
use api::protocol::connect::{CERTIFICATE_NAME, WORKER_CERTIFICATE_NAME};
use api::protocol::tls::Certificates;
use api::random::{SECRET_BYTES, random_hex};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose,
};
use rustls::client::verify_server_name;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::ParsedCertificate;
use time::OffsetDateTime;

use crate::error::{CliError, ErrorContext, Result};

/// A cluster's certificate authority. Its files are `ca.pem` and `ca.key`.
pub struct CertificateAuthority {
    folder: PathBuf,
    issuer: Issuer<'static, KeyPair>,
}

/// How far the clocks of two hosts may differ.
const MAX_CLOCK_SKEW: Duration = Duration::from_secs(300);
const PEM_END: &str = "-----END CERTIFICATE-----";
const KEY_CREATION_ERROR: &str = "cannot create a key";
const CERTIFICATE_CREATION_ERROR: &str = "cannot create a certificate";

impl CertificateAuthority {
    /// Opens the authority in `folder`. Creates one if there is none.
    pub fn open(folder: &Path) -> Result<Self> {
        let certificate_path = folder.join("ca.pem");
        let key_path = folder.join("ca.key");
        if certificate_path.exists() && key_path.exists() {
            let cannot_read = || format!("cannot read `{}`", key_path.display());
            let key_pem = fs::read_to_string(&key_path).or_usage(cannot_read())?;
            let key_pair = KeyPair::from_pem(&key_pem).or_usage(cannot_read())?;
            let issuer = Issuer::new(authority_params(), key_pair);
            return Ok(Self { folder: folder.to_owned(), issuer });
        }

        create_private_folder(folder)?;
        Self::create(folder, "")
    }

    /// Creates a new authority in a folder that already has one. The previous authorities stay in
    /// `ca.pem`, after the new one.
    pub fn rotate(folder: &Path) -> Result<Self> {
        Self::create(folder, &read_authorities(folder)?)
    }

    /// Removes all but the newest authority from `ca.pem`. Fails if a certificate in the folder
    /// still depends on an older one.
    pub fn drop_previous_authorities(folder: &Path) -> Result<()> {
        let authorities_pem = read_authorities(folder)?;
        let newest_pem =
            authorities_pem.split_inclusive(PEM_END).next().unwrap_or_default().to_owned() + "\n";

        let mut unrenewed_hosts = Vec::new();
        for entry in folder.read_dir().or_usage(folder.display())?.flatten() {
            let path = entry.path();
            let name = entry.file_name();
            let host = name.to_str().and_then(|name| name.strip_suffix(".pem"));
            let files = fs::read(&path).ok().zip(fs::read(path.with_extension("key")).ok());
            let Some((host, (certificate, key))) = host.filter(|it| *it != "ca").zip(files) else {
                continue;
            };

            let certificates = Certificates::from_pem(newest_pem.as_bytes(), &certificate, &key);
            unrenewed_hosts.extend(
                certificates.and_then(|it| it.check_valid()).is_err().then(|| host.to_owned()),
            );
        }

        if !unrenewed_hosts.is_empty() {
            unrenewed_hosts.sort();
            let hosts = unrenewed_hosts.join(",");
            let message = format!(
                "the newest certificate authority has not signed the certificates of {hosts}"
            );
            return Err(CliError::new(ExitClass::Conflict, message).with_hint(format!(
                "renew them with --renew --hosts {hosts} (--workers NAME for worker-NAME), or delete their files"
            )));
        }

        write_private(&folder.join("ca.pem"), newest_pem.as_bytes())
    }

    fn create(folder: &Path, previous_authorities_pem: &str) -> Result<Self> {
        let params = authority_params();
        let key_pair = KeyPair::generate().or_internal(KEY_CREATION_ERROR)?;
        let certificate = params.self_signed(&key_pair).or_internal(CERTIFICATE_CREATION_ERROR)?;

        // Write the certificate first, so that `ca.pem` always has the certificate for `ca.key`.
        write_private(
            &folder.join("ca.pem"),
            (certificate.pem() + previous_authorities_pem).as_bytes(),
        )?;
        write_private(&folder.join("ca.key"), key_pair.serialize_pem().as_bytes())?;
        Ok(Self { folder: folder.to_owned(), issuer: Issuer::new(params, key_pair) })
    }

    /// Returns the files of a host's certificate, which the host uses both as a client and as a
    /// server. Creates the certificate if it is missing, or does not cover all the `extra_names` by
    /// which HTTP clients reach the host.
    pub fn issue(&self, host: &str, extra_names: &[String]) -> Result<TlsSection> {
        // `true`: reuse the existing key and certificate if possible.
        self.write_host_certificate(host, extra_names, true)
    }

    /// Gives a host a new key and a new certificate.
    pub fn renew(&self, host: &str, extra_names: &[String]) -> Result<TlsSection> {
        self.write_host_certificate(host, extra_names, false)
    }

    fn write_host_certificate(
        &self,
        host: &str,
        extra_names: &[String],
        reuse_existing: bool,
    ) -> Result<TlsSection> {
        let tls_files = TlsSection {
            ca: self.folder.join("ca.pem"),
            certificate: self.folder.join(format!("{host}.pem")),
            key: self.folder.join(format!("{host}.key")),
        };

        let mut is_up_to_date =
            reuse_existing && tls_files.certificate.exists() && tls_files.key.exists();
        for name in extra_names {
            // A wildcard is not a valid server name, so check an example name that it matches.
            let server_name = ServerName::try_from(
                name.strip_prefix("*.").map_or(name.clone(), |it| format!("any.{it}")),
            );
            let server_name = server_name
                .or_usage(format!("`{name}` is neither a DNS name nor an IP address"))?;
            is_up_to_date = is_up_to_date && is_valid_for(&tls_files.certificate, &server_name);
        }
        if is_up_to_date {
            return Ok(tls_files);
        }

        let default_names =
            [CERTIFICATE_NAME, host, "localhost", "127.0.0.1", "::1"].map(str::to_owned);
        let mut params = CertificateParams::new([&default_names[..], extra_names].concat())
            .or_internal(CERTIFICATE_CREATION_ERROR)?;
        params.distinguished_name.push(DnType::CommonName, host);
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        // Python 3.13 requires this extension.
        params.use_authority_key_identifier_extension = true;

        // Reuse the key, so that the host needs only the new certificate.
        let key = fs::read_to_string(&tls_files.key).ok().filter(|_| reuse_existing);
        let key = key.map_or_else(KeyPair::generate, |text| KeyPair::from_pem(&text));
        let key = key.or_usage(format!("cannot use `{}`", tls_files.key.display()))?;

        let certificate =
            params.signed_by(&key, &self.issuer).or_internal(CERTIFICATE_CREATION_ERROR)?;
        write_private(&tls_files.key, key.serialize_pem().as_bytes())?;
        write_private(&tls_files.certificate, certificate.pem().as_bytes())?;
        Ok(tls_files)
    }

    /// Returns a new worker certificate, its key and its fingerprint. The certificate is valid only
    /// for `WORKER_CERTIFICATE_NAME`, so it cannot be used to impersonate a coordinator.
    pub fn issue_worker(&self) -> Result<(String, String, String)> {
        let mut params = worker_params("worker")?;
        params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
        params.use_authority_key_identifier_extension = true;

        let key = KeyPair::generate().or_internal(KEY_CREATION_ERROR)?;
        let certificate =
            params.signed_by(&key, &self.issuer).or_internal(CERTIFICATE_CREATION_ERROR)?;
        Ok((certificate.pem(), key.serialize_pem(), store::fingerprint(certificate.der())))
    }

    /// Returns a client certificate that expires after `validity`, and its key.
    pub fn issue_temporary(&self, validity: Duration) -> Result<(String, String)> {
        let mut params = worker_params("invitation")?;
        let now = OffsetDateTime::now_utc();
        // Backdate the certificate, because the hosts' clocks may differ.
        params.not_before = now - MAX_CLOCK_SKEW;
        params.not_after = now + validity;

        let key = KeyPair::generate().or_internal(KEY_CREATION_ERROR)?;
        let certificate =
            params.signed_by(&key, &self.issuer).or_internal(CERTIFICATE_CREATION_ERROR)?;
        Ok((certificate.pem(), key.serialize_pem()))
    }
}

fn worker_params(common_name: &str) -> Result<CertificateParams> {
    let mut params = CertificateParams::new([WORKER_CERTIFICATE_NAME.to_owned()])
        .or_internal(CERTIFICATE_CREATION_ERROR)?;
    params.distinguished_name.push(DnType::CommonName, common_name);
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    Ok(params)
}

/// Returns the content of `ca.pem`. Fails unless the folder also has the authority's key.
pub fn read_authorities(folder: &Path) -> Result<String> {
    let text =
        fs::metadata(folder.join("ca.key")).and_then(|_| fs::read_to_string(folder.join("ca.pem")));
    text.or_usage(format!(
        "`{}` has no certificate authority to renew with: expected ca.pem and ca.key",
        folder.display()
    ))
}

fn is_valid_for(certificate: &Path, name: &ServerName<'_>) -> bool {
    let Ok(pem) = fs::read(certificate) else { return false };
    let Ok(der) = CertificateDer::from_pem_slice(&pem) else { return false };
    ParsedCertificate::try_from(&der)
        .is_ok_and(|parsed_certificate| verify_server_name(&parsed_certificate, name).is_ok())
}

/// Returns the parameters of the authority's certificate. They never change, so `open` can rebuild
/// the issuer from `ca.key` without parsing `ca.pem`.
fn authority_params() -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, "Cohort cluster authority");
    // A path length of 0 forbids intermediate authorities.
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

/// Creates the cluster token in `path` if there is none.
pub fn ensure_token(path: &Path) -> Result<()> {
    if path.exists() {
        return Ok(());
    }

    if let Some(folder) = path.parent().filter(|parent| !parent.as_os_str().is_empty()) {
        create_private_folder(folder)?;
    }
    let token = random_hex::<SECRET_BYTES>().or_internal("cannot create the cluster token")?;
    write_private(path, format!("{token}\n").as_bytes())
}

/// Creates a folder that only its owner can enter.
pub fn create_private_folder(folder: &Path) -> Result<()> {
    use std::os::unix::fs::DirBuilderExt;
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(folder)
        .or_usage(format!("cannot create the folder `{}`", folder.display()))
}

/// Writes a file atomically. Only its owner can read it.
pub fn write_private(path: &Path, bytes: &[u8]) -> Result<()> {
    let temporary_path = path.with_added_extension("partial");
    let write_and_rename = || {
        let mut options = fs::OpenOptions::new();
        let mut file =
            options.write(true).create(true).truncate(true).mode(0o600).open(&temporary_path)?;
        file.write_all(bytes)?;
        file.sync_all()?;
        fs::rename(&temporary_path, path)
    };

    write_and_rename().or_usage(format!("cannot write `{}`", path.display()))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn authority_and_token_are_created_once_and_keys_are_private() {
        let folder = tempfile::tempdir().expect("a folder");
        let tls_folder = folder.path().join("tls");
        let host_files =
            CertificateAuthority::open(&tls_folder).expect("made").issue("a", &[]).expect("issued");
        let ca = fs::read(tls_folder.join("ca.pem")).expect("written");
        let key = fs::read(&host_files.key).expect("written");
        let name = "10.0.0.1";
        let is_valid = || is_valid_for(&host_files.certificate, &name.try_into().expect("a name"));
        assert!(!is_valid());

        CertificateAuthority::open(&tls_folder)
            .expect("opened")
            .issue("a", &[name.into()])
            .expect("issued");
        assert!(is_valid());
        assert_eq!(fs::read(&host_files.key).expect("kept"), key);
        assert_eq!(fs::read(tls_folder.join("ca.pem")).expect("kept"), ca);

        let mode = fs::metadata(&host_files.key).expect("written").permissions().mode();
        assert_eq!(mode & 0o777, 0o600);

        let token_path = folder.path().join("token");
        ensure_token(&token_path).expect("made");
        let original_token = fs::read(&token_path).expect("written");
        ensure_token(&token_path).expect("kept");
        assert_eq!(fs::read(&token_path).expect("kept"), original_token);
        assert!(api::protocol::connect::read_token(&token_path).is_ok());
    }
}
