//! Client certificates of MySQL accounts (`REQUIRE X509`, `SUBJECT`, `ISSUER` and `CIPHER`).
//!
//! They are checked in two steps. The handshake proves only that the client has the key of the certificate
//! that it presents. The login verifies the certificate, if its account requires one. A certificate of an
//! unknown CA therefore does not keep a client from the other accounts, and COM_CHANGE_USER uses the current
//! time and CAs.
//!
//! Anybody can send a certificate, so the work on an unverified certificate is linear in its size: `parse`
//! leaves its extensions undecoded, and its names are formatted only after it has been verified.
//!
//! Names and ciphers are spelled as by OpenSSL, so that the accounts of a MySQL server keep matching.

use std::sync::Arc;

use tokio_rustls::rustls::client::danger::HandshakeSignatureValid;
use tokio_rustls::rustls::crypto::{
    WebPkiSupportedAlgorithms, aws_lc_rs, verify_tls13_signature_with_raw_key,
};
use tokio_rustls::rustls::pki_types::{CertificateDer, SubjectPublicKeyInfoDer, UnixTime};
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, ProtocolVersion, RootCertStore,
    ServerConnection, SignatureScheme,
};
use x509_parser::certificate::{X509Certificate, X509CertificateParser};
use x509_parser::der_parser::asn1_rs::Any;
use x509_parser::nom::Parser;
use x509_parser::oid_registry::{OID_PKCS1_SHA1WITHRSA, OID_SHA1_WITH_RSA, OID_X509_EXT_NAME_CONSTRAINTS};
use x509_parser::prelude::FromDer;
use x509_parser::x509::{SubjectPublicKeyInfo, X509Name, X509Version};

/// OpenSSL's short names of the attributes of a distinguished name. Others appear as object identifiers.
const ATTRIBUTE_NAMES: &[(&str, &str)] = &[
    ("2.5.4.3", "CN"),
    ("2.5.4.4", "SN"),
    ("2.5.4.5", "serialNumber"),
    ("2.5.4.6", "C"),
    ("2.5.4.7", "L"),
    ("2.5.4.8", "ST"),
    ("2.5.4.9", "street"),
    ("2.5.4.10", "O"),
    ("2.5.4.11", "OU"),
    ("2.5.4.12", "title"),
    ("2.5.4.13", "description"),
    ("2.5.4.15", "businessCategory"),
    ("2.5.4.17", "postalCode"),
    ("2.5.4.41", "name"),
    ("2.5.4.42", "GN"),
    ("2.5.4.43", "initials"),
    ("2.5.4.44", "generationQualifier"),
    ("2.5.4.46", "dnQualifier"),
    ("2.5.4.65", "pseudonym"),
    ("2.5.4.97", "organizationIdentifier"),
    ("0.9.2342.19200300.100.1.1", "UID"),
    ("0.9.2342.19200300.100.1.25", "DC"),
    ("1.2.840.113549.1.9.1", "emailAddress"),
    ("1.2.840.113549.1.9.2", "unstructuredName"),
];

/// The outcome of a client's TLS handshake.
#[derive(Debug, Clone)]
pub struct TlsSession {
    /// The protocol version, such as `TLSv1.3`.
    pub version: String,
    /// The cipher suite, such as `TLS_AES_256_GCM_SHA384` or `ECDHE-RSA-AES128-GCM-SHA256`.
    pub cipher: String,
    /// The client's certificates, which have not been verified.
    pub chain: Vec<CertificateDer<'static>>,
}

/// The distinguished names of a verified certificate, such as `/C=SE/O=Example/CN=app`.
#[derive(Debug)]
pub struct CertificateNames {
    pub issuer: String,
    pub subject: String,
}

impl TlsSession {
    /// Describes a connection. Returns `None` before its handshake.
    #[must_use]
    pub fn of(connection: &ServerConnection) -> Option<TlsSession> {
        let is_latest = connection.protocol_version()? == ProtocolVersion::TLSv1_3;
        Some(TlsSession {
            version: if is_latest { "TLSv1.3" } else { "TLSv1.2" }.to_owned(),
            cipher: cipher_name(connection.negotiated_cipher_suite()?.suite().as_str()?),
            chain: connection.peer_certificates().unwrap_or_default().to_vec(),
        })
    }

    /// Verifies that the client's certificate is valid at `now`, and that one of `authorities` has issued it.
    pub(crate) fn verify(
        &self,
        authorities: &[CertificateDer<'static>],
        now: UnixTime,
    ) -> Result<CertificateNames, Box<dyn std::error::Error>> {
        let (own, intermediates) = self.chain.split_first().ok_or("the client has sent no certificate")?;
        let authorities: Vec<_> = authorities.iter().filter(|authority| can_issue(authority, now)).collect();
        if authorities.is_empty() {
            return Err("no trusted certificate is that of a CA and valid at this time".into());
        }
        let certificate = parse(own).ok_or("the client's certificate is malformed")?;
        if is_version_1(&certificate) {
            if !authorities.into_iter().any(|authority| has_issued_version_1(authority, &certificate)) {
                return Err("no trusted CA has issued the client's certificate".into());
            }
        } else {
            let mut roots = RootCertStore::empty();
            authorities.into_iter().try_for_each(|authority| roots.add(authority.clone()))?;
            let provider = Arc::new(aws_lc_rs::default_provider());
            let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider).build()?;
            verifier.verify_client_cert(own, intermediates, now)?;
        }
        if !is_valid_at(&certificate, now) {
            return Err("the client's certificate has expired or is not valid yet".into());
        }
        Ok(CertificateNames {
            issuer: one_line(certificate.issuer()),
            subject: one_line(certificate.subject()),
        })
    }
}

fn algorithms() -> WebPkiSupportedAlgorithms {
    aws_lc_rs::default_provider().signature_verification_algorithms
}

/// Parses a certificate without decoding its extensions. Returns `None` if it is malformed.
pub(crate) fn parse(der: &[u8]) -> Option<X509Certificate<'_>> {
    let mut parser = X509CertificateParser::new().with_deep_parse_extensions(false);
    let (trailing_bytes, certificate) = parser.parse(der).ok()?;
    trailing_bytes.is_empty().then_some(certificate)
}

/// Returns whether a certificate is of X.509 version 1, and has none of the fields of later versions.
fn is_version_1(certificate: &X509Certificate<'_>) -> bool {
    certificate.version() == X509Version::V1
        && certificate.issuer_uid.is_none()
        && certificate.subject_uid.is_none()
        && certificate.extensions().is_empty()
}

fn is_valid_at(certificate: &X509Certificate<'_>, now: UnixTime) -> bool {
    let validity = certificate.validity();
    let period_s = validity.not_before.timestamp()..=validity.not_after.timestamp();
    period_s.contains(&now.as_secs().cast_signed())
}

/// Returns whether a trusted certificate is that of a CA, and valid. OpenSSL checks both, and webpki neither.
fn can_issue(authority: &[u8], now: UnixTime) -> bool {
    let Ok((_, authority)) = X509Certificate::from_der(authority) else { return false };
    let is_authority = match authority.basic_constraints() {
        Ok(Some(constraints)) => constraints.value.ca,
        _ => is_version_1(&authority) && authority.subject().as_raw() == authority.issuer().as_raw(),
    };
    is_authority && is_valid_at(&authority, now)
}

/// Returns whether a CA without name constraints has directly issued a certificate of X.509 version 1. The
/// commands in MySQL's manual create such certificates, and webpki refuses them.
fn has_issued_version_1(authority: &[u8], certificate: &X509Certificate<'_>) -> bool {
    let Some(authority) = parse(authority) else { return false };
    let has_name_constraints =
        authority.extensions().iter().any(|extension| extension.oid == OID_X509_EXT_NAME_CONSTRAINTS);
    // `verify_signature` accepts SHA-1, whose signatures can be forged.
    let algorithm = &certificate.signature_algorithm.algorithm;
    let uses_sha1 = *algorithm == OID_PKCS1_SHA1WITHRSA || *algorithm == OID_SHA1_WITH_RSA;
    authority.subject().as_raw() == certificate.issuer().as_raw()
        && !has_name_constraints
        && !uses_sha1
        && certificate.signature_algorithm == certificate.tbs_certificate.signature
        && certificate.verify_signature(Some(authority.public_key())).is_ok()
}

/// Returns the contents of a public key's `AlgorithmIdentifier`, by which rustls identifies a kind of key.
fn key_kind<'a>(key: &SubjectPublicKeyInfo<'a>) -> Option<&'a [u8]> {
    let (_, key_info) = Any::from_der(key.raw).ok()?;
    let (_, algorithm) = Any::from_der(key_info.data).ok()?;
    Some(algorithm.data)
}

/// Formats a distinguished name as OpenSSL's `X509_NAME_oneline` does.
fn one_line(name: &X509Name<'_>) -> String {
    let mut text = String::new();
    for part in name.iter() {
        for (position, attribute) in part.iter().enumerate() {
            let oid = attribute.attr_type().to_id_string();
            let known = ATTRIBUTE_NAMES.iter().find(|(known, _)| *known == oid);
            text.push(if position == 0 { '/' } else { '+' });
            text.push_str(known.map_or(oid.as_str(), |(_, name)| *name));
            text.push('=');
            for &byte in attribute.attr_value().data {
                match byte {
                    b'/' | b'+' => text.extend(['\\', char::from(byte)]),
                    b' '..=b'~' => text.push(char::from(byte)),
                    _ => text.push_str(&format!("\\x{byte:02X}")),
                }
            }
        }
    }
    text
}

/// Converts rustls's name of a cipher suite to OpenSSL's.
fn cipher_name(suite: &str) -> String {
    if let Some(rest) = suite.strip_prefix("TLS13_") {
        return format!("TLS_{rest}");
    }
    let name = suite.trim_start_matches("TLS_").replace("_WITH", "").replace("AES_", "AES");
    name.replace("POLY1305_SHA256", "POLY1305").replace('_', "-")
}

/// Returns a verifier that asks for an optional certificate, and checks only that the client has its key.
/// `hints` are the CAs whose certificates a client should offer; none means any.
#[must_use]
pub fn deferred_verifier(hints: Vec<DistinguishedName>) -> Arc<dyn ClientCertVerifier> {
    Arc::new(DeferredVerifier { hints, algorithms: algorithms() })
}

#[derive(Debug)]
struct DeferredVerifier {
    hints: Vec<DistinguishedName>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ClientCertVerifier for DeferredVerifier {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.hints
    }

    fn verify_client_cert(
        &self,
        _own: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        Ok(ClientCertVerified::assertion())
    }

    // rustls's function for this refuses certificates of version 1.
    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let certificate = parse(certificate).ok_or(CertificateError::BadEncoding)?;
        let key = certificate.public_key();
        let kind = key_kind(key).ok_or(CertificateError::BadEncoding)?;
        let of_scheme = self.algorithms.mapping.iter().filter(|(scheme, _)| *scheme == signed.scheme);
        let mut candidates = of_scheme.flat_map(|(_, algorithms)| algorithms.iter());
        let is_signed = candidates.any(|algorithm| {
            *algorithm.public_key_alg_id() == *kind
                && algorithm
                    .verify_signature(&key.subject_public_key.data, message, signed.signature())
                    .is_ok()
        });
        if is_signed {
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
        let certificate = parse(certificate).ok_or(CertificateError::BadEncoding)?;
        let key = SubjectPublicKeyInfoDer::from(certificate.public_key().raw);
        verify_tls13_signature_with_raw_key(message, &key, signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio_rustls::rustls::pki_types::pem::PemObject;

    use super::*;

    /// A CA, a certificate of version 1 that it has issued, and four variants of the CA: with another key,
    /// with `CA:FALSE`, with name constraints, and with an earlier expiry than that certificate.
    const CERTIFICATES: &[u8] = include_bytes!("testdata/version_1.pem");

    #[test]
    fn version_1_certificate_is_verified_and_named_as_by_mysql() {
        let all: Vec<_> = CertificateDer::pem_slice_iter(CERTIFICATES).map(Result::unwrap).collect();
        let validity = parse(&all[1]).unwrap().validity().clone();
        let from = Duration::from_secs(validity.not_before.timestamp().cast_unsigned());
        let until = Duration::from_secs(validity.not_after.timestamp().cast_unsigned());
        let session = TlsSession { version: String::new(), cipher: String::new(), chain: all[1..2].to_vec() };
        let verify = |authority: usize, now: Duration| {
            session.verify(std::slice::from_ref(&all[authority]), UnixTime::since_unix_epoch(now))
        };
        let names = verify(0, from).unwrap();
        assert_eq!(names.issuer, "/C=SE/O=Ex/CN=CA");
        assert_eq!(names.subject, r"/O=M\xC3\xBC\/a\+b, c\d/OU=u+UID=7/CN=app/emailAddress=a@b.c/DC=d");
        let second = Duration::from_secs(1);
        assert!(verify(2, from).is_err() && verify(3, from).is_err() && verify(4, from).is_err());
        assert!(verify(5, from).is_ok() && verify(5, until).is_err());
        assert!(verify(0, until).is_ok());
        assert!(verify(0, from - second).is_err() && verify(0, until + second).is_err());

        let mut forged = all[1].to_vec();
        let name = forged.windows(3).position(|bytes| bytes == b"app").unwrap();
        forged[name] = b'o';
        let session =
            TlsSession { version: String::new(), cipher: String::new(), chain: vec![forged.into()] };
        assert!(session.verify(&all[..1], UnixTime::since_unix_epoch(from)).is_err());
    }

    #[test]
    fn version_1_certificate_signed_with_sha1_is_refused() {
        // A CA, and two certificates that differ only in the digest of their signature: SHA-256 and SHA-1.
        let pem = include_bytes!("testdata/version_1_digests.pem");
        let all: Vec<_> = CertificateDer::pem_slice_iter(pem).map(Result::unwrap).collect();
        assert!(has_issued_version_1(&all[0], &parse(&all[1]).unwrap()));
        assert!(!has_issued_version_1(&all[0], &parse(&all[2]).unwrap()));
    }

    #[test]
    fn ciphers_have_openssl_names() {
        for (suite, name) in [
            ("TLS13_AES_256_GCM_SHA384", "TLS_AES_256_GCM_SHA384"),
            ("TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256", "ECDHE-RSA-AES128-GCM-SHA256"),
            ("TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256", "ECDHE-ECDSA-CHACHA20-POLY1305"),
        ] {
            assert_eq!(cipher_name(suite), name);
        }
    }
}
