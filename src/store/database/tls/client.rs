//! Builds the OpenSSL context of a connection as libpq does. The files are read for each connection, so renewing a
//! certificate needs no restart.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};

use openssl::error::ErrorStack;
use openssl::pkey::PKey;
use openssl::ssl::{SslContextBuilder, SslFiletype, SslMethod, SslMode, SslVerifyMode, SslVersion};
use openssl::x509::store::{X509Lookup, X509StoreBuilder};
use openssl::x509::verify::X509VerifyFlags;
use openssl::x509::{X509, X509Crl};

use crate::input::pem::explain_missing;
use crate::store::database::connection_string::SettingError;

/// Mozilla's root certificates. They are compiled in, because a container image may have no trust store.
static PUBLIC_ROOTS: LazyLock<Vec<X509>> = LazyLock::new(|| {
    webpki_root_certs::TLS_SERVER_ROOT_CERTS.iter().filter_map(|der| X509::from_der(der).ok()).collect()
});

static HAS_SYSTEM_STORE: LazyLock<bool> = LazyLock::new(|| {
    let has_roots =
        |mut store: X509StoreBuilder| store.set_default_paths().is_ok() && !store.build().all_certificates().is_empty();
    ["SSL_CERT_FILE", "SSL_CERT_DIR"].iter().any(|name| std::env::var_os(name).is_some())
        || X509StoreBuilder::new().is_ok_and(has_roots)
});

/// The source of PEM certificates or a PEM key. It does not implement `Debug`, because the text may be a private key.
#[derive(Clone)]
pub(super) enum Pem {
    File(String),
    Text(String),
}

/// The certificate authorities that the broker trusts.
#[derive(Clone)]
pub(super) enum Authorities {
    Public,
    PublicAnd(Pem),
    Only(Pem),
    /// The operating system's certificate authorities, or the compiled-in Mozilla roots if the system has none.
    System,
}

/// A client certificate, its private key, and the password with which the key may be encrypted.
#[derive(Clone)]
pub(super) struct Identity {
    pub(super) certificate: Pem,
    pub(super) key: Option<Pem>,
    pub(super) password: String,
}

#[derive(Clone)]
pub(super) struct ClientSettings {
    /// `None` if any certificate is accepted.
    pub(super) authorities: Option<Authorities>,
    /// Files and directories with certificate revocation lists.
    pub(super) revocation_lists: Vec<PathBuf>,
    /// Whether a certificate revocation list has ever been found. From then on, a connection fails if the list is
    /// missing. All clones share this flag.
    pub(super) has_seen_revocation_list: Arc<AtomicBool>,
    pub(super) checks_name: bool,
    /// Whether the host name is sent in the handshake (SNI).
    pub(super) sends_name: bool,
    pub(super) identity: Option<Identity>,
    /// The lowest and the highest TLS version, where the user has set them.
    pub(super) versions: [Option<SslVersion>; 2],
}

impl From<ErrorStack> for SettingError {
    fn from(error: ErrorStack) -> SettingError {
        SettingError::new("TLS", format!("cannot be set up: {error}"))
    }
}

impl Pem {
    /// Like sqlx, accepts PEM text in place of a path.
    pub(super) fn new(value: &str) -> Pem {
        if value.contains("-----BEGIN") { Pem::Text(value.to_owned()) } else { Pem::File(value.to_owned()) }
    }

    pub(super) fn exists(&self) -> bool {
        !matches!(self, Pem::File(path) if !Path::new(path).exists())
    }

    fn error(&self, keyword: &str, problem: impl Into<String>) -> SettingError {
        match self {
            Pem::File(path) => SettingError::new(format!("the {keyword} file {path}"), problem),
            Pem::Text(_) => SettingError::new(format!("the PEM text of {keyword}"), problem),
        }
    }

    fn read(&self, keyword: &str) -> Result<Vec<u8>, SettingError> {
        match self {
            Pem::File(path) => std::fs::read(path).map_err(|why| self.error(keyword, format!("cannot be read: {why}"))),
            Pem::Text(text) => Ok(text.clone().into_bytes()),
        }
    }

    /// The error for certificates that OpenSSL could not load.
    fn unusable(&self, keyword: &str) -> SettingError {
        match self.read(keyword) {
            Ok(bytes) => self.error(keyword, explain_missing(&bytes, "certificate")),
            Err(unreadable) => unreadable,
        }
    }

    fn certificates(&self, keyword: &str) -> Result<Vec<X509>, SettingError> {
        let found = X509::stack_from_pem(&self.read(keyword)?).ok().filter(|found| !found.is_empty());
        found.ok_or_else(|| self.unusable(keyword))
    }
}

impl Identity {
    pub(super) fn load(&self, context: &mut SslContextBuilder) -> Result<(), SettingError> {
        if let Pem::File(path) = &self.certificate {
            context.set_certificate_chain_file(path).map_err(|_| self.certificate.unusable("sslcert"))?;
        } else {
            let mut chain = self.certificate.certificates("sslcert")?.into_iter();
            chain.next().map_or(Ok(()), |leaf| context.set_certificate(&leaf))?;
            chain.try_for_each(|issuer| context.add_extra_chain_cert(issuer))?;
        }
        let source = self.key.as_ref().ok_or_else(|| SettingError::new("sslkey", "must be set with sslcert"))?;
        let bytes = source.read("sslkey")?;
        // Without a callback, OpenSSL would ask for the password on the terminal.
        let password =
            |mut buffer: &mut [u8]| Ok(std::io::Write::write(&mut buffer, self.password.as_bytes()).unwrap_or(0));
        let key = PKey::private_key_from_pem_callback(&bytes, password)
            .or_else(|_| PKey::private_key_from_der(&bytes))
            .map_err(|_| source.error("sslkey", "contains no private key, or one that sslpassword does not decrypt"))?;
        let matched = context.set_private_key(&key).and_then(|()| context.check_private_key());
        matched.map_err(|_| source.error("sslkey", "does not belong to the certificate in sslcert"))
    }
}

impl ClientSettings {
    pub(super) fn context(&self) -> Result<SslContextBuilder, SettingError> {
        let mut context = SslContextBuilder::new(SslMethod::tls_client())?;
        context.set_mode(SslMode::ACCEPT_MOVING_WRITE_BUFFER | SslMode::ENABLE_PARTIAL_WRITE);
        // Saves one system call for each TLS record.
        context.set_read_ahead(true);
        context.set_min_proto_version(self.versions[0].or(Some(SslVersion::TLS1_2)))?;
        context.set_max_proto_version(self.versions[1])?;
        if let Some(identity) = &self.identity {
            // Lower the security level while loading the client certificate. OpenSSL would otherwise reject one with a
            // weak signature, even though the server may never ask for it.
            let level = SslContextBuilder::new(SslMethod::tls_client())?.build().security_level();
            context.set_security_level(0);
            identity.load(&mut context)?;
            context.set_security_level(level);
        }
        let Some(authorities) = &self.authorities else { return Ok(context) };
        context.set_verify(SslVerifyMode::PEER);
        trust(&mut context, authorities)?;
        let store = context.cert_store_mut();
        if self.revocation_lists.iter().any(|path| has_revocation_list(path)) {
            self.has_seen_revocation_list.store(true, Ordering::Relaxed);
        }
        if self.has_seen_revocation_list.load(Ordering::Relaxed) {
            let lookup = store.add_lookup(X509Lookup::file())?;
            for file in self.revocation_lists.iter().flat_map(|path| files_at(path)) {
                // Ignore load errors. If the server's certificate chain needs this revocation list, the handshake fails
                // and names the cause.
                let _ = lookup.load_crl_file(file, SslFiletype::PEM);
            }
            store.set_flags(X509VerifyFlags::CRL_CHECK | X509VerifyFlags::CRL_CHECK_ALL)?;
        }
        Ok(context)
    }
}

fn trust(context: &mut SslContextBuilder, authorities: &Authorities) -> Result<(), SettingError> {
    if let Authorities::Only(pem) | Authorities::PublicAnd(pem) = authorities {
        if let Pem::File(path) = pem
            && pem.exists()
        {
            context.set_ca_file(path).map_err(|_| pem.unusable("sslrootcert"))?;
        } else {
            pem.certificates("sslrootcert")?.into_iter().try_for_each(|one| context.cert_store_mut().add_cert(one))?;
        }
        // A chain may end at an intermediate authority only if no root is given. OpenSSL would otherwise stop there, and
        // skip the revocation lists and constraints of the authorities above it.
        let is_root = |one: &X509| one.subject_name_hash() == one.issuer_name_hash();
        if pem.certificates("sslrootcert").is_ok_and(|all| !all.iter().any(is_root)) {
            context.cert_store_mut().set_flags(X509VerifyFlags::PARTIAL_CHAIN)?;
        }
    }
    match authorities {
        Authorities::Only(_) => {}
        Authorities::System if *HAS_SYSTEM_STORE => context.set_default_verify_paths()?,
        _ => PUBLIC_ROOTS.iter().try_for_each(|root| context.cert_store_mut().add_cert(root.clone()))?,
    }
    Ok(())
}

/// Whether the file at `path`, or any file in the directory at `path`, holds at least one intact certificate revocation
/// list.
pub(super) fn has_revocation_list(path: &Path) -> bool {
    files_at(path).into_iter().flat_map(std::fs::read).any(|bytes| {
        let text = String::from_utf8_lossy(&bytes);
        text.match_indices("-----BEGIN X509 CRL").any(|(at, _)| X509Crl::from_pem(&text.as_bytes()[at..]).is_ok())
    })
}

/// The files of a directory, or else the path itself. The `openssl` crate accepts only UTF-8 paths.
fn files_at(path: &Path) -> Vec<String> {
    let entries = path.read_dir().map(|entries| entries.flatten().map(|entry| entry.path()).collect());
    let paths: Vec<PathBuf> = entries.unwrap_or_else(|_| vec![path.to_owned()]);
    paths.into_iter().filter_map(|path| path.into_os_string().into_string().ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn without_a_root_file_the_public_authorities_are_trusted() {
        let mut context = SslContextBuilder::new(SslMethod::tls_client()).unwrap();
        trust(&mut context, &Authorities::Public).unwrap();
        let roots = context.build().cert_store().all_certificates();
        assert!(roots.iter().any(|root| format!("{:?}", root.subject_name()).contains("ISRG Root X1")));
    }
}
