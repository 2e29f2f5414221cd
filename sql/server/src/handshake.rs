//! Connection phase packets: the initial handshake, the SSL request and the handshake response.

use std::borrow::Cow;

use mysql_common::constants::{CapabilityFlags, StatusFlags};
use rutile_error::{Error, Result};
use rutile_types::{Charset, Collation};

use super::auth::NONCE_BYTES;
use super::codec::PayloadReader;

/// The server's capabilities, apart from TLS and compression.
pub const SERVER_CAPABILITIES: CapabilityFlags = CapabilityFlags::from_bits_truncate(
    CapabilityFlags::CLIENT_LONG_PASSWORD.bits()
        | CapabilityFlags::CLIENT_FOUND_ROWS.bits()
        | CapabilityFlags::CLIENT_LONG_FLAG.bits()
        | CapabilityFlags::CLIENT_CONNECT_WITH_DB.bits()
        | CapabilityFlags::CLIENT_NO_SCHEMA.bits()
        | CapabilityFlags::CLIENT_ODBC.bits()
        | CapabilityFlags::CLIENT_LOCAL_FILES.bits()
        | CapabilityFlags::CLIENT_IGNORE_SPACE.bits()
        | CapabilityFlags::CLIENT_PROTOCOL_41.bits()
        | CapabilityFlags::CLIENT_INTERACTIVE.bits()
        | CapabilityFlags::CLIENT_IGNORE_SIGPIPE.bits()
        | CapabilityFlags::CLIENT_TRANSACTIONS.bits()
        | CapabilityFlags::CLIENT_RESERVED.bits()
        | CapabilityFlags::CLIENT_SECURE_CONNECTION.bits()
        | CapabilityFlags::CLIENT_MULTI_STATEMENTS.bits()
        | CapabilityFlags::CLIENT_MULTI_RESULTS.bits()
        | CapabilityFlags::CLIENT_PS_MULTI_RESULTS.bits()
        | CapabilityFlags::CLIENT_PLUGIN_AUTH.bits()
        | CapabilityFlags::CLIENT_CONNECT_ATTRS.bits()
        | CapabilityFlags::CLIENT_PLUGIN_AUTH_LENENC_CLIENT_DATA.bits()
        | CapabilityFlags::CLIENT_CAN_HANDLE_EXPIRED_PASSWORDS.bits()
        | CapabilityFlags::CLIENT_SESSION_TRACK.bits()
        | CapabilityFlags::CLIENT_DEPRECATE_EOF.bits()
        | CapabilityFlags::CLIENT_QUERY_ATTRIBUTES.bits(),
);

/// The collation in the initial handshake: `utf8mb4_0900_ai_ci`.
const GREETING_COLLATION: u8 = 255;

/// Encodes the initial handshake packet (protocol version 10).
pub fn greeting(
    version: &str,
    connection_id: u64,
    nonce: &[u8; NONCE_BYTES],
    plugin: &str,
    capabilities: CapabilityFlags,
) -> Vec<u8> {
    let bits = capabilities.bits().to_le_bytes();
    let mut out = vec![10];
    out.extend_from_slice(version.as_bytes());
    out.push(0);
    out.extend_from_slice(&(connection_id as u32).to_le_bytes());
    out.extend_from_slice(&nonce[..8]);
    out.push(0);
    out.extend_from_slice(&bits[..2]);
    out.push(GREETING_COLLATION);
    out.extend_from_slice(&StatusFlags::SERVER_STATUS_AUTOCOMMIT.bits().to_le_bytes());
    out.extend_from_slice(&bits[2..]);
    out.push(NONCE_BYTES as u8 + 1);
    out.extend_from_slice(&[0; 10]);
    out.extend_from_slice(&nonce[8..]);
    out.push(0);
    out.extend_from_slice(plugin.as_bytes());
    out.push(0);
    out
}

/// The client's handshake response.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct HandshakeResponse {
    /// The client's capabilities.
    pub capabilities: CapabilityFlags,
    /// ID of the client's collation.
    pub collation_id: u16,
    /// Whether this is an SSL request, in which case the remaining fields are empty.
    pub wants_tls: bool,
    /// Account name.
    pub user: String,
    /// The authentication response, computed by `plugin` from the handshake's challenge.
    pub auth: Vec<u8>,
    /// The initial database.
    pub database: Option<String>,
    /// The authentication plugin used for `auth`. Old clients omit it.
    pub plugin: Option<String>,
    /// Connection attributes: `_client_name`, `program_name` …
    pub attributes: Vec<(String, String)>,
    /// The requested zstd compression level, or 0 if there is none.
    pub zstd_level: u8,
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Decodes a name that the client sent in `charset`. Invalid bytes become replacement characters.
pub fn decode_name(bytes: &[u8], charset: Charset) -> String {
    charset.decode(bytes).map_or_else(|| text(bytes), Cow::into_owned)
}

impl HandshakeResponse {
    /// Returns the character set of the names in the response.
    pub fn charset(&self) -> Charset {
        let charset = Collation::from_id(self.collation_id).map(|collation| collation.charset());
        charset.filter(|charset| charset.char_bytes_min() == 1).unwrap_or(Charset::Utf8mb4)
    }

    /// Decodes a handshake response or an SSL request, which is its first 32 bytes.
    ///
    /// # Errors
    ///
    /// Returns `BadHandshake` for a client without protocol 4.1, or `MalformedPacket`.
    pub fn decode(payload: &[u8]) -> Result<HandshakeResponse> {
        let mut reader = PayloadReader::new(payload);
        let capabilities = CapabilityFlags::from_bits_truncate(reader.u32()?);
        if !capabilities.contains(CapabilityFlags::CLIENT_PROTOCOL_41) {
            return Err(Error::BadHandshake);
        }
        let _packet_bytes_max = reader.u32()?;
        let collation_low = reader.u8()?;
        let filler: [u8; 23] = reader.array()?;
        let mut response = HandshakeResponse {
            capabilities,
            // Clients with a collation above 255 put the high byte into the filler.
            collation_id: u16::from_le_bytes([collation_low, if filler[0] < 2 { filler[0] } else { 0 }]),
            ..HandshakeResponse::default()
        };
        if reader.is_empty() && capabilities.contains(CapabilityFlags::CLIENT_SSL) {
            response.wants_tls = true;
            return Ok(response);
        }
        let charset = response.charset();
        response.user = decode_name(reader.nul_bytes()?, charset);
        response.auth = read_auth(&mut reader, capabilities)?.to_vec();
        if capabilities.contains(CapabilityFlags::CLIENT_CONNECT_WITH_DB) && !reader.is_empty() {
            response.database =
                Some(decode_name(reader.nul_or_rest(), charset)).filter(|name| !name.is_empty());
        }
        if capabilities.contains(CapabilityFlags::CLIENT_PLUGIN_AUTH) && !reader.is_empty() {
            response.plugin = Some(text(reader.nul_or_rest()));
        }
        if capabilities.contains(CapabilityFlags::CLIENT_CONNECT_ATTRS) && !reader.is_empty() {
            response.attributes = read_attributes(&mut reader)?;
        }
        if capabilities.contains(CapabilityFlags::CLIENT_ZSTD_COMPRESSION_ALGORITHM) && !reader.is_empty() {
            response.zstd_level = reader.u8()?;
        }
        Ok(response)
    }

    /// Decodes COM_CHANGE_USER's payload after its command byte. `capabilities` are those of the connection.
    ///
    /// # Errors
    ///
    /// Returns `MalformedPacket` if the payload is truncated.
    pub fn decode_change_user(payload: &[u8], capabilities: CapabilityFlags) -> Result<HandshakeResponse> {
        let mut reader = PayloadReader::new(payload);
        let mut response = HandshakeResponse { capabilities, ..HandshakeResponse::default() };
        let user = reader.nul_bytes()?;
        let length = usize::from(reader.u8()?);
        response.auth = reader.bytes(length)?.to_vec();
        let database = reader.nul_or_rest();
        if !reader.is_empty() {
            response.collation_id = reader.u16()?;
        }
        let charset = response.charset();
        response.user = decode_name(user, charset);
        response.database = Some(decode_name(database, charset)).filter(|name| !name.is_empty());
        if capabilities.contains(CapabilityFlags::CLIENT_PLUGIN_AUTH) && !reader.is_empty() {
            response.plugin = Some(text(reader.nul_or_rest()));
        }
        if capabilities.contains(CapabilityFlags::CLIENT_CONNECT_ATTRS) && !reader.is_empty() {
            response.attributes = read_attributes(&mut reader)?;
        }
        Ok(response)
    }
}

fn read_auth<'a>(reader: &mut PayloadReader<'a>, capabilities: CapabilityFlags) -> Result<&'a [u8]> {
    if capabilities.contains(CapabilityFlags::CLIENT_PLUGIN_AUTH_LENENC_CLIENT_DATA) {
        reader.lenenc_bytes()
    } else if capabilities.contains(CapabilityFlags::CLIENT_SECURE_CONNECTION) {
        let length = usize::from(reader.u8()?);
        reader.bytes(length)
    } else {
        Ok(reader.nul_or_rest())
    }
}

fn read_attributes(reader: &mut PayloadReader<'_>) -> Result<Vec<(String, String)>> {
    let mut list = PayloadReader::new(reader.lenenc_bytes()?);
    let mut attributes = Vec::new();
    while !list.is_empty() {
        attributes.push((text(list.lenenc_bytes()?), text(list.lenenc_bytes()?)));
    }
    Ok(attributes)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The response of a MySQL 8 client for root without a password and database `test`, with shortened
    /// attributes.
    fn sample() -> Vec<u8> {
        let capabilities = SERVER_CAPABILITIES.bits().to_le_bytes();
        let mut payload = capabilities.to_vec();
        payload.extend_from_slice(&[0, 0, 0, 1, 255]);
        payload.extend_from_slice(&[0; 23]);
        payload.extend_from_slice(b"root\0\0test\0caching_sha2_password\0");
        payload.extend_from_slice(b"\x0b\x04_pid\x05123\xc3\xa9");
        payload
    }

    #[test]
    fn handshake_response_is_decoded() {
        let response = HandshakeResponse::decode(&sample()).unwrap();
        assert_eq!(response.user, "root");
        assert_eq!(response.auth, b"");
        assert_eq!(response.database.as_deref(), Some("test"));
        assert_eq!(response.plugin.as_deref(), Some("caching_sha2_password"));
        assert_eq!(response.collation_id, 255);
        assert_eq!(response.attributes, [("_pid".to_owned(), "123é".to_owned())]);
    }

    #[test]
    fn ssl_request_is_a_response_prefix() {
        let mut payload = sample();
        payload[1] |= 0x08;
        payload.truncate(32);
        assert!(HandshakeResponse::decode(&payload).unwrap().wants_tls);
    }

    #[test]
    fn truncated_response_never_panics() {
        let payload = sample();
        for length in 0..payload.len() {
            let _ = HandshakeResponse::decode(&payload[..length]);
            let _ = HandshakeResponse::decode_change_user(&payload[..length], SERVER_CAPABILITIES);
        }
        let old = (CapabilityFlags::CLIENT_LONG_PASSWORD.bits()).to_le_bytes();
        assert_eq!(HandshakeResponse::decode(&old), Err(Error::BadHandshake));
    }

    #[test]
    fn initial_handshake_has_the_documented_layout() {
        let nonce = *b"abcdefghij0123456789";
        let payload = greeting("8.4.6", 7, &nonce, "caching_sha2_password", SERVER_CAPABILITIES);
        assert_eq!(&payload[..7], b"\x0a8.4.6\0");
        assert_eq!(&payload[7..11], &[7, 0, 0, 0]);
        assert_eq!(&payload[11..20], b"abcdefgh\0");
        assert_eq!(payload[27], 21);
        assert_eq!(&payload[38..51], b"ij0123456789\0");
        assert!(payload.ends_with(b"caching_sha2_password\0"));
    }
}
