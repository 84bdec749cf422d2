//! Verifies a server's certificate by the rules of libpq and OpenSSL.
//!
//! rustls verifies the chain wherever it can. It cannot for two kinds of server certificate, and the recipes in PostgreSQL's
//! manual create both: X.509 version 1, and a certificate that is marked as an authority.

use std::net::IpAddr;

use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::client::verify_server_cert_signed_by_trust_anchor;
use tokio_rustls::rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key};
use tokio_rustls::rustls::pki_types::{CertificateDer, CertificateRevocationListDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::ParsedCertificate;
use tokio_rustls::rustls::{CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};

use super::x509::{Certificate, RevocationList};

/// The most intermediate authorities between a server's certificate and a root, as in rustls.
const INTERMEDIATES_MAX: usize = 6;

/// What a server's certificate is checked against.
#[derive(Debug)]
pub(super) struct Trust {
    pub(super) roots: Vec<CertificateDer<'static>>,
    /// Whether the public authorities that are compiled into the broker count as roots too.
    pub(super) includes_public: bool,
    /// `None` if revocation is not checked.
    pub(super) revocation_lists: Option<Vec<CertificateRevocationListDer<'static>>>,
    /// `None` if the name is not checked.
    pub(super) host_name: Option<String>,
}

#[derive(Debug)]
pub(super) struct Verifier {
    /// `None` if any certificate is accepted.
    pub(super) trust: Option<Trust>,
    pub(super) algorithms: WebPkiSupportedAlgorithms,
}

fn parse<'a>(der: &'a CertificateDer<'_>) -> Result<Certificate<'a>, Error> {
    Ok(Certificate::parse(der).ok_or(CertificateError::BadEncoding)?)
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let Some(trust) = &self.trust else { return Ok(ServerCertVerified::assertion()) };
        let seconds = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
        let leaf = parse(end_entity)?;
        let presented = intermediates.iter().map(parse).collect::<Result<Vec<_>, _>>()?;
        let roots = trust.roots.iter().filter_map(|der| Certificate::parse(der));
        let roots: Vec<Certificate> = roots.filter(|root| root.is_valid_at(seconds)).collect();
        if !leaf.is_valid_at(seconds) {
            return Err(CertificateError::Expired.into());
        }
        if leaf.is_version_1 || leaf.is_authority() || roots.iter().any(|root| root.der == leaf.der) {
            self.verify_chain(&leaf, &presented, &roots, seconds)?;
        } else {
            let public = if trust.includes_public { webpki_roots::TLS_SERVER_ROOTS } else { &[] };
            let mut store = RootCertStore { roots: public.to_vec() };
            store.add_parsable_certificates(roots.iter().map(|root| CertificateDer::from(root.der)));
            let parsed = ParsedCertificate::try_from(end_entity)?;
            verify_server_cert_signed_by_trust_anchor(&parsed, &store, intermediates, now, self.algorithms.all)?;
        }
        // The chain consists of some of these certificates.
        let is_issuer = |root: &&Certificate| presented.iter().chain([&leaf]).any(|below| below.issuer == root.subject);
        let above: Vec<&Certificate> = presented.iter().chain(roots.iter().filter(is_issuer)).collect();
        if let Some(lists) = &trust.revocation_lists {
            check_revocation(&leaf, &above, lists, seconds)?;
        }
        // rustls applies name constraints only to alternative names, so they must rule out the common name.
        let trusts_common_name = !above.iter().any(|authority| authority.has_name_constraints());
        match &trust.host_name {
            Some(name) if !is_for_host(&leaf, name, trusts_common_name) => {
                Err(CertificateError::NotValidForName.into())
            }
            _ => Ok(ServerCertVerified::assertion()),
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let certificate = parse(certificate)?;
        let of_scheme = self.algorithms.mapping.iter().filter(|(scheme, _)| *scheme == signed.scheme);
        let mut algorithms = of_scheme.flat_map(|(_, algorithms)| algorithms.iter());
        if algorithms.any(|algorithm| certificate.has_signed(*algorithm, message, signed.signature())) {
            Ok(HandshakeSignatureValid::assertion())
        } else {
            Err(CertificateError::BadSignature.into())
        }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature_with_raw_key(message, &parse(certificate)?.key_info.into(), signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

impl Verifier {
    /// Follows the signatures from the server's certificate to a root. Authorities with name constraints are not used.
    fn verify_chain(
        &self,
        leaf: &Certificate,
        presented: &[Certificate],
        roots: &[Certificate],
        now: i64,
    ) -> Result<(), CertificateError> {
        if !leaf.may_serve_tls() {
            return Err(CertificateError::InvalidPurpose);
        }
        if leaf.issuer == leaf.subject && roots.iter().any(|root| root.der == leaf.der) {
            return Ok(());
        }
        let mut current = leaf;
        for intermediates in 0..=INTERMEDIATES_MAX {
            let has_issued = |issuer: &Certificate| {
                issuer.subject == current.issuer
                    && issuer.is_valid_at(now)
                    && issuer.may_issue_above(intermediates)
                    && current.is_signed_by(issuer, self.algorithms.all)
            };
            // A version 1 certificate cannot say that it is an authority, so it is one only if the user trusts it.
            if roots.iter().any(|root| (root.is_version_1 || root.is_authority()) && has_issued(root)) {
                return Ok(());
            }
            let issuer = presented.iter().find(|issuer| issuer.is_authority() && has_issued(issuer));
            current = issuer.ok_or(CertificateError::UnknownIssuer)?;
        }
        Err(CertificateError::UnknownIssuer)
    }
}

/// The lists are local files that the user trusts like the roots, so their signatures are not checked.
fn check_revocation(
    leaf: &Certificate,
    above: &[&Certificate],
    lists: &[CertificateRevocationListDer<'_>],
    now: i64,
) -> Result<(), CertificateError> {
    let lists: Vec<RevocationList> = lists.iter().filter_map(|der| RevocationList::parse(der)).collect();
    if lists.iter().any(|list| list.revokes(leaf) || above.iter().any(|authority| list.revokes(authority))) {
        return Err(CertificateError::Revoked);
    }
    let has_list = |certificate: &Certificate| lists.iter().any(|list| list.is_current_for(certificate, now));
    let mut issuers = above.iter().filter(|authority| authority.subject == leaf.issuer);
    if has_list(leaf) && issuers.all(|issuer| has_list(issuer)) {
        Ok(())
    } else {
        Err(CertificateError::UnknownRevocationStatus)
    }
}

/// As in libpq, the common name counts only if the certificate has no alternative name of the same type as the host.
fn is_for_host(leaf: &Certificate, host: &str, trusts_common_name: bool) -> bool {
    let (names, addresses) = leaf.alternative_names();
    let address = host.parse::<IpAddr>().ok().map(|address| match address {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    });
    let has_same_type = if address.is_some() { !addresses.is_empty() } else { !names.is_empty() };
    let common_name = leaf.common_name().filter(|_| trusts_common_name && !has_same_type);
    address.is_some_and(|address| addresses.contains(&address.as_slice()))
        || names.into_iter().chain(common_name).any(|pattern| matches_name(pattern, host))
}

/// A leading `*` stands for exactly one label.
fn matches_name(pattern: &[u8], host: &str) -> bool {
    let host = host.strip_suffix('.').unwrap_or(host);
    match (pattern.strip_prefix(b"*."), host.split_once('.')) {
        (Some(domain), Some((label, rest))) => !label.is_empty() && domain.eq_ignore_ascii_case(rest.as_bytes()),
        _ => pattern.eq_ignore_ascii_case(host.as_bytes()),
    }
}
