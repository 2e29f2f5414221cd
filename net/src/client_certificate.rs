//! Client certificates of MySQL accounts (`REQUIRE X509`, `SUBJECT`, `ISSUER` and `CIPHER`).
//!
//! They are checked in two steps. The handshake proves only that the client has the key of the certificate that it
//! presents. The login verifies the certificate, if its account requires one. A certificate of an unknown CA therefore
//! does not keep a client from the other accounts, and COM_CHANGE_USER uses the current time and CAs.
//!
//! `x509_cert` takes quadratic time to decode a name, so a client's certificate is decoded only after it has been verified.
//!
//! Names and ciphers are spelled as by OpenSSL, so that the accounts of a MySQL server keep matching.

use std::sync::Arc;

use tokio_rustls::rustls::client::danger::HandshakeSignatureValid;
use tokio_rustls::rustls::crypto::{WebPkiSupportedAlgorithms, ring, verify_tls13_signature_with_raw_key};
use tokio_rustls::rustls::pki_types::{
    CertificateDer, SignatureVerificationAlgorithm, SubjectPublicKeyInfoDer, UnixTime,
};
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, ProtocolVersion, RootCertStore,
    ServerConnection, SignatureScheme,
};
use x509_cert::der::asn1::{AnyRef, BitStringRef};
use x509_cert::der::oid::db::rfc5280::ID_CE_NAME_CONSTRAINTS;
use x509_cert::der::{Decode, Encode, Tagged};
use x509_cert::ext::pkix::BasicConstraints;
use x509_cert::name::Name;
use x509_cert::{Certificate, TbsCertificate, Version};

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
#[derive(Debug)]
pub struct TlsSession {
    /// The protocol version, such as `TLSv1.3`.
    pub version: String,
    /// The cipher suite, such as `TLS_AES_256_GCM_SHA384` or `ECDHE-RSA-AES128-GCM-SHA256`.
    pub cipher: String,
    /// The client's certificates, which have not been verified.
    chain: Vec<CertificateDer<'static>>,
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
        let outline = Outline::of(own).ok_or("the client's certificate is malformed")?;
        if outline.is_version_1 {
            if !authorities.into_iter().any(|authority| has_issued_version_1(authority, &outline)) {
                return Err("no trusted CA has issued the client's certificate".into());
            }
        } else {
            let mut roots = RootCertStore::empty();
            authorities.into_iter().try_for_each(|authority| roots.add(authority.clone()))?;
            let provider = Arc::new(ring::default_provider());
            let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider).build()?;
            verifier.verify_client_cert(own, intermediates, now)?;
        }
        let fields = decode(own).ok_or("the client's certificate is malformed")?;
        if !is_valid_at(&fields, now) {
            return Err("the client's certificate has expired or is not valid yet".into());
        }
        Ok(CertificateNames { issuer: one_line(&fields.issuer), subject: one_line(&fields.subject) })
    }
}

fn algorithms() -> WebPkiSupportedAlgorithms {
    ring::default_provider().signature_verification_algorithms
}

/// Decodes a certificate that is trusted or verified.
fn decode(certificate: &[u8]) -> Option<TbsCertificate> {
    Some(Certificate::from_der(certificate).ok()?.tbs_certificate)
}

fn is_valid_at(fields: &TbsCertificate, now: UnixTime) -> bool {
    let from = fields.validity.not_before;
    let until = fields.validity.not_after;
    (from.to_unix_duration().as_secs()..=until.to_unix_duration().as_secs()).contains(&now.as_secs())
}

/// Returns whether a trusted certificate is that of a CA, and valid. OpenSSL checks both, and webpki neither.
fn can_issue(authority: &[u8], now: UnixTime) -> bool {
    let Some(fields) = decode(authority) else { return false };
    let is_authority = match fields.get::<BasicConstraints>() {
        Ok(Some((_, constraints))) => constraints.ca,
        _ => fields.version == Version::V1 && fields.subject == fields.issuer,
    };
    is_authority && is_valid_at(&fields, now)
}

/// Returns whether a CA without name constraints has directly issued a certificate of X.509 version 1. The commands in
/// MySQL's manual create those, and webpki refuses them.
fn has_issued_version_1(authority: &[u8], certificate: &Outline<'_>) -> bool {
    let (Some(fields), Some(issuer), Ok(signed)) =
        (decode(authority), Outline::of(authority), certificate.signed.to_der())
    else {
        return false;
    };
    let declared =
        algorithms().all.iter().copied().filter(|each| *each.signature_alg_id() == *certificate.algorithm);
    issuer.subject == certificate.issuer
        && fields.extensions.iter().flatten().all(|extension| extension.extn_id != ID_CE_NAME_CONSTRAINTS)
        && issuer.has_signed(declared, &signed, certificate.signature)
}

/// The undecoded fields of a certificate (RFC 5280, section 4.1).
struct Outline<'a> {
    /// Whether the certificate has no version field, and none of the fields of later versions.
    is_version_1: bool,
    /// `tbsCertificate`
    signed: AnyRef<'a>,
    /// The identifier of the signature's algorithm in `signed`.
    algorithm: &'a [u8],
    issuer: AnyRef<'a>,
    subject: AnyRef<'a>,
    /// `subjectPublicKeyInfo`
    key: AnyRef<'a>,
    signature: &'a [u8],
}

impl<'a> Outline<'a> {
    /// Splits a certificate in linear time. Returns `None` if it is malformed.
    fn of(certificate: &'a [u8]) -> Option<Outline<'a>> {
        let parts = elements(AnyRef::from_der(certificate).ok()?);
        let [signed, _, signature] = parts[..] else { return None };
        let fields = elements(signed);
        let start = usize::from(fields.first()?.tag().is_context_specific());
        let [_serial, algorithm, issuer, _validity, subject, key, ..] = fields[start..] else { return None };
        Some(Outline {
            is_version_1: fields.len() == 6,
            signed,
            algorithm: algorithm.value(),
            issuer,
            subject,
            key,
            signature: bits(signature)?,
        })
    }

    /// Returns whether the certificate's key has signed a message with one of the algorithms that are for its kind of key.
    fn has_signed(
        &self,
        mut candidates: impl Iterator<Item = &'static dyn SignatureVerificationAlgorithm>,
        message: &[u8],
        signature: &[u8],
    ) -> bool {
        let parts = elements(self.key);
        let [kind, key] = parts[..] else { return false };
        let Some(key) = bits(key) else { return false };
        candidates.any(|each| {
            *each.public_key_alg_id() == *kind.value()
                && each.verify_signature(key, message, signature).is_ok()
        })
    }
}

/// Returns the elements of a SEQUENCE, or none for anything else.
fn elements(sequence: AnyRef<'_>) -> Vec<AnyRef<'_>> {
    sequence.decode_as::<Vec<AnyRef<'_>>>().unwrap_or_default()
}

/// Returns the contents of a BIT STRING of whole bytes.
fn bits(string: AnyRef<'_>) -> Option<&[u8]> {
    string.decode_as::<BitStringRef<'_>>().ok()?.as_bytes()
}

/// Formats a distinguished name as OpenSSL's `X509_NAME_oneline` does.
fn one_line(name: &Name) -> String {
    let mut text = String::new();
    for part in &name.0 {
        for (position, attribute) in part.0.iter().enumerate() {
            let oid = attribute.oid.to_string();
            let known = ATTRIBUTE_NAMES.iter().find(|(known, _)| *known == oid);
            text.push(if position == 0 { '/' } else { '+' });
            text.push_str(known.map_or(oid.as_str(), |(_, name)| *name));
            text.push('=');
            for &byte in attribute.value.value() {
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

/// Returns a verifier that asks for an optional certificate, and checks only that the client has its key. `hints` are the
/// CAs whose certificates a client should offer; none means any.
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
        let outline = Outline::of(certificate).ok_or(CertificateError::BadEncoding)?;
        let of_scheme = self.algorithms.mapping.iter().filter(|(scheme, _)| *scheme == signed.scheme);
        let candidates = of_scheme.flat_map(|(_, algorithms)| algorithms.iter().copied());
        if outline.has_signed(candidates, message, signed.signature()) {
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
        let key = Outline::of(certificate).ok_or(CertificateError::BadEncoding)?.key.to_der();
        let key = SubjectPublicKeyInfoDer::from(key.map_err(|_| CertificateError::BadEncoding)?);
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

    /// A CA, a certificate of version 1 that it has issued, and four variants of the CA: with another key, with `CA:FALSE`,
    /// with name constraints, and with an earlier expiry than that certificate.
    const CERTIFICATES: &[u8] = include_bytes!("testdata/version_1.pem");

    #[test]
    fn version_1_certificate_is_verified_and_named_as_by_mysql() {
        let all: Vec<_> = CertificateDer::pem_slice_iter(CERTIFICATES).map(Result::unwrap).collect();
        let validity = decode(&all[1]).unwrap().validity;
        let from = validity.not_before.to_unix_duration();
        let until = validity.not_after.to_unix_duration();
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
