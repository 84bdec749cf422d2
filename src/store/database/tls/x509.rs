//! Reads the fields of X.509 certificates and revocation lists (RFC 5280), including the version 1 that rustls rejects.

use chrono::NaiveDateTime;
use tokio_rustls::rustls::pki_types::SignatureVerificationAlgorithm;

const BOOLEAN: u8 = 0x01;
const INTEGER: u8 = 0x02;
const BIT_STRING: u8 = 0x03;
const OCTET_STRING: u8 = 0x04;
const OBJECT_ID: u8 = 0x06;
const UTC_TIME: u8 = 0x17;
const GENERALIZED_TIME: u8 = 0x18;
const SEQUENCE: u8 = 0x30;
const DNS_NAME: u8 = 0x82;
const IP_ADDRESS: u8 = 0x87;
const VERSION: u8 = 0xa0;
const EXTENSIONS: u8 = 0xa3;

const COMMON_NAME: &[u8] = &[0x55, 4, 3];
const KEY_USAGE: &[u8] = &[0x55, 29, 15];
const ALTERNATIVE_NAMES: &[u8] = &[0x55, 29, 17];
const BASIC_CONSTRAINTS: &[u8] = &[0x55, 29, 19];
const NAME_CONSTRAINTS: &[u8] = &[0x55, 29, 30];
const EXTENDED_KEY_USAGE: &[u8] = &[0x55, 29, 37];
const SERVER_AUTHENTICATION: &[u8] = &[0x2b, 6, 1, 5, 5, 7, 3, 1];
/// The bit of the key usage that allows a key to sign certificates.
const SIGNS_CERTIFICATES: u8 = 0x04;

/// Reads consecutive DER elements. As an iterator, it returns the tag and content of each.
#[derive(Clone, Copy)]
struct Reader<'a>(&'a [u8]);

impl<'a> Iterator for Reader<'a> {
    type Item = (u8, &'a [u8]);

    fn next(&mut self) -> Option<Self::Item> {
        let ([tag, first], rest) = self.0.split_first_chunk()?;
        let (length, rest) = match first {
            0..=0x7f => (usize::from(*first), rest),
            0x81..=0x84 => {
                let (bytes, rest) = rest.split_at_checked(usize::from(first & 0x7f))?;
                (bytes.iter().fold(0, |length, byte| (length << 8) | usize::from(*byte)), rest)
            }
            _ => return None,
        };
        let (content, rest) = rest.split_at_checked(length)?;
        self.0 = rest;
        Some((*tag, content))
    }
}

impl<'a> Reader<'a> {
    /// Reads the next element if it has this tag.
    fn content(&mut self, tag: u8) -> Option<&'a [u8]> {
        if self.0.first() == Some(&tag) { Some(self.next()?.1) } else { None }
    }

    fn sequence(&mut self) -> Option<Reader<'a>> {
        self.content(SEQUENCE).map(Reader)
    }

    /// Reads a sequence, and also returns its bytes with the tag and length.
    fn whole_sequence(&mut self) -> Option<(&'a [u8], Reader<'a>)> {
        let before = self.0;
        let inner = self.sequence()?;
        Some((before.get(..before.len() - self.0.len())?, inner))
    }

    /// Reads a bit string that consists of whole bytes.
    fn bits(&mut self) -> Option<&'a [u8]> {
        self.content(BIT_STRING)?.strip_prefix(&[0])
    }

    /// Reads a time, as seconds since 1970.
    fn time(&mut self) -> Option<i64> {
        let text = match self.content(UTC_TIME) {
            Some(short) => [if *short.first()? < b'5' { b"20" } else { b"19" }, short].concat(),
            None => self.content(GENERALIZED_TIME)?.to_vec(),
        };
        Some(NaiveDateTime::parse_from_str(str::from_utf8(&text).ok()?, "%Y%m%d%H%M%SZ").ok()?.and_utc().timestamp())
    }
}

struct Extension<'a> {
    id: &'a [u8],
    is_critical: bool,
    value: Reader<'a>,
}

pub(super) struct Certificate<'a> {
    pub(super) der: &'a [u8],
    pub(super) is_version_1: bool,
    pub(super) issuer: &'a [u8],
    pub(super) subject: &'a [u8],
    /// The public key with its algorithm (`SubjectPublicKeyInfo`).
    pub(super) key_info: &'a [u8],
    pub(super) key_algorithm: &'a [u8],
    key: &'a [u8],
    serial: &'a [u8],
    validity: (i64, i64),
    extensions: Vec<Extension<'a>>,
    /// The part that the issuer has signed.
    signed: &'a [u8],
    signature_algorithm: &'a [u8],
    signature: &'a [u8],
}

impl<'a> Certificate<'a> {
    pub(super) fn parse(der: &'a [u8]) -> Option<Certificate<'a>> {
        let mut outer = Reader(der).sequence()?;
        let (signed, mut fields) = outer.whole_sequence()?;
        let is_version_1 = fields.content(VERSION).is_none();
        let serial = fields.content(INTEGER)?;
        let signature_algorithm = fields.content(SEQUENCE)?;
        let issuer = fields.content(SEQUENCE)?;
        let mut validity = fields.sequence()?;
        let subject = fields.content(SEQUENCE)?;
        let (key_info, mut key) = fields.whole_sequence()?;
        let mut extensions = Vec::new();
        if let Some((_, content)) = fields.find(|(tag, _)| *tag == EXTENSIONS) {
            let mut list = Reader(content).sequence()?;
            while !list.0.is_empty() {
                let mut extension = list.sequence()?;
                extensions.push(Extension {
                    id: extension.content(OBJECT_ID)?,
                    is_critical: extension.content(BOOLEAN).is_some_and(|value| value != [0]),
                    value: Reader(extension.content(OCTET_STRING)?),
                });
            }
        }
        outer.content(SEQUENCE).filter(|repeated| *repeated == signature_algorithm)?;
        Some(Certificate {
            der,
            is_version_1,
            issuer,
            subject,
            key_info,
            key_algorithm: key.content(SEQUENCE)?,
            key: key.bits()?,
            serial,
            validity: (validity.time()?, validity.time()?),
            extensions,
            signed,
            signature_algorithm,
            signature: outer.bits()?,
        })
    }

    fn extension(&self, id: &[u8]) -> Option<Reader<'a>> {
        self.extensions.iter().find(|extension| extension.id == id).map(|extension| extension.value)
    }

    pub(super) fn is_valid_at(&self, now: i64) -> bool {
        (self.validity.0..=self.validity.1).contains(&now)
    }

    pub(super) fn is_authority(&self) -> bool {
        let flag = self.extension(BASIC_CONSTRAINTS).and_then(|mut value| value.sequence()?.content(BOOLEAN));
        flag == Some(&[0xff])
    }

    pub(super) fn has_name_constraints(&self) -> bool {
        self.extension(NAME_CONSTRAINTS).is_some()
    }

    /// Whether the extensions allow the certificate in the chain of a TLS server. An unknown critical extension does not.
    pub(super) fn may_serve_tls(&self) -> bool {
        let known = [KEY_USAGE, ALTERNATIVE_NAMES, BASIC_CONSTRAINTS, EXTENDED_KEY_USAGE];
        let allows_servers = |mut usages: Reader| {
            usages.sequence().is_some_and(|mut usages| usages.any(|usage| usage == (OBJECT_ID, SERVER_AUTHENTICATION)))
        };
        self.extensions.iter().all(|extension| !extension.is_critical || known.contains(&extension.id))
            && self.extension(EXTENDED_KEY_USAGE).is_none_or(allows_servers)
    }

    /// Whether the extensions allow this authority to sign a chain with so many intermediate authorities below it.
    pub(super) fn may_issue_above(&self, intermediates: usize) -> bool {
        let signs_certificates = |mut usage: Reader| {
            usage.content(BIT_STRING).and_then(|bits| bits.get(1)).is_some_and(|bits| bits & SIGNS_CERTIFICATES != 0)
        };
        let constraints = self.extension(BASIC_CONSTRAINTS).and_then(|mut value| value.sequence());
        let path_length = constraints.and_then(|mut fields| fields.find(|(tag, _)| *tag == INTEGER));
        self.may_serve_tls()
            && !self.has_name_constraints()
            && self.extension(KEY_USAGE).is_none_or(signs_certificates)
            && !matches!(path_length, Some((_, [limit])) if usize::from(*limit) < intermediates)
    }

    /// Whether the key of this certificate has made the signature.
    pub(super) fn has_signed(
        &self,
        algorithm: &dyn SignatureVerificationAlgorithm,
        message: &[u8],
        signature: &[u8],
    ) -> bool {
        algorithm.public_key_alg_id().as_ref() == self.key_algorithm
            && algorithm.verify_signature(self.key, message, signature).is_ok()
    }

    pub(super) fn is_signed_by(
        &self,
        issuer: &Certificate,
        algorithms: &[&dyn SignatureVerificationAlgorithm],
    ) -> bool {
        algorithms.iter().any(|algorithm| {
            algorithm.signature_alg_id().as_ref() == self.signature_algorithm
                && issuer.has_signed(*algorithm, self.signed, self.signature)
        })
    }

    /// The host names and the IP addresses among the subject's alternative names.
    pub(super) fn alternative_names(&self) -> (Vec<&'a [u8]>, Vec<&'a [u8]>) {
        let names = self.extension(ALTERNATIVE_NAMES).and_then(|mut value| value.sequence()).unwrap_or(Reader(&[]));
        let of_type = |wanted| names.filter(|(tag, _)| *tag == wanted).map(|(_, name)| name).collect();
        (of_type(DNS_NAME), of_type(IP_ADDRESS))
    }

    /// The first common name of the subject.
    pub(super) fn common_name(&self) -> Option<&'a [u8]> {
        Reader(self.subject).flat_map(|(_, set)| Reader(set)).find_map(|(_, attribute)| {
            let mut attribute = Reader(attribute);
            attribute.content(OBJECT_ID).filter(|id| *id == COMMON_NAME)?;
            attribute.next().map(|(_, name)| name)
        })
    }
}

pub(super) struct RevocationList<'a> {
    issuer: &'a [u8],
    expires: Option<i64>,
    entries: Reader<'a>,
}

impl<'a> RevocationList<'a> {
    pub(super) fn parse(der: &'a [u8]) -> Option<RevocationList<'a>> {
        let mut fields = Reader(der).sequence()?.sequence()?;
        let _version = fields.content(INTEGER);
        let _signature_algorithm = fields.sequence()?;
        let issuer = fields.content(SEQUENCE)?;
        let _issued = fields.time()?;
        Some(RevocationList { issuer, expires: fields.time(), entries: fields.sequence().unwrap_or(Reader(&[])) })
    }

    pub(super) fn is_current_for(&self, certificate: &Certificate, now: i64) -> bool {
        self.issuer == certificate.issuer && self.expires.is_none_or(|expires| now <= expires)
    }

    pub(super) fn revokes(&self, certificate: &Certificate) -> bool {
        let mut serials = self.entries.filter_map(|(_, entry)| Reader(entry).content(INTEGER));
        self.issuer == certificate.issuer && serials.any(|serial| serial == certificate.serial)
    }
}
