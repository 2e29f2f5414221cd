//! `rutile cert`: creates a certificate authority (CA) and issues certificates.

use std::fs::Permissions;
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::{Duration, SystemTime};

use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose,
};
use rutile_net::CertRole;
use rutile_net::tls::{self, AUTHORITY_FILE, CERTIFICATE_FILE, KEY_FILE};

use crate::cli::{CertCommand, IssueArgs};
use crate::error::{Error, Result};

const AUTHORITY_KEY_FILE: &str = "ca.key";
/// Certificates are backdated by this much to tolerate clock skew.
const LEEWAY: Duration = Duration::from_secs(3600);
const PRIVATE_MODE: u32 = 0o600;
const PUBLIC_MODE: u32 = 0o644;

type CertResult<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;

/// Runs the command.
///
/// # Errors
///
/// Fails if the CA already exists or cannot be read, a host name is invalid, or a file cannot be written.
pub fn run(command: &CertCommand) -> Result<()> {
    let result = match command {
        CertCommand::Ca { dir, days } => create_authority(dir, *days),
        CertCommand::Node { issue: args, hosts } => issue(args, CertRole::Node, hosts),
        CertCommand::Proxy { issue: args, hosts } => issue(
            args,
            CertRole::Proxy,
            &[hosts, &["localhost", "127.0.0.1", "::1"].map(String::from)[..]].concat(),
        ),
        CertCommand::Admin(args) => issue(args, CertRole::Admin, &[]),
        CertCommand::Client(args) => issue(args, CertRole::Client, &[]),
    };
    result.map_err(|error| Error::Ctl(error.to_string()))
}

fn params(name: &str, hosts: &[String], days: u16) -> CertResult<CertificateParams> {
    let mut params = CertificateParams::new(hosts)?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params.not_before = (SystemTime::now() - LEEWAY).into();
    params.not_after = (SystemTime::now() + Duration::from_hours(24 * u64::from(days))).into();
    Ok(params)
}

/// Returns the CA's parameters. Its name is derived from its key, so that two CAs can be trusted at the same
/// time.
fn authority(key: &KeyPair, days: u16) -> CertResult<CertificateParams> {
    let mut params =
        params(&format!("Rutile authority {}", hex::encode(&key.public_key_raw()[1..5])), &[], days)?;
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    Ok(params)
}

fn create_authority(dir: &Path, days: u16) -> CertResult {
    if dir.join(AUTHORITY_KEY_FILE).exists() {
        return Err(format!("{} already contains a CA; choose another directory", dir.display()).into());
    }
    let key = KeyPair::generate()?;
    write(dir, AUTHORITY_FILE, &authority(&key, days)?.self_signed(&key)?.pem(), PUBLIC_MODE)?;
    write(dir, AUTHORITY_KEY_FILE, &key.serialize_pem(), PRIVATE_MODE)?;
    say!(
        "{}: created a CA valid for {days} days. Anyone with {AUTHORITY_KEY_FILE} has full access to the cluster.",
        dir.display()
    );
    Ok(())
}

fn issue(IssueArgs { dir, ca, days }: &IssueArgs, role: CertRole, hosts: &[String]) -> CertResult {
    let is_host = |host: &&String| {
        host.parse::<std::net::IpAddr>().is_ok()
            || host.chars().all(|c| c.is_ascii_alphanumeric() || "-_.*".contains(c))
    };
    if let Some(bad) = hosts.iter().find(|host| !is_host(host)) {
        return Err(format!(
            "\"{bad}\" is not a valid host: list names and addresses separately, without ports"
        )
        .into());
    }
    let read = |name| {
        std::fs::read_to_string(ca.join(name)).map_err(|error| {
            format!("{}: {error}; create it with `rutile cert ca`, or correct --ca", ca.join(name).display())
        })
    };
    let trusted = read(AUTHORITY_FILE)?;
    let signer = KeyPair::from_pem(&read(AUTHORITY_KEY_FILE)?)?;
    let mut params = params(&dir.file_name().unwrap_or("rutile".as_ref()).to_string_lossy(), hosts, *days)?;
    params.distinguished_name.push(DnType::OrganizationalUnitName, role.organizational_unit());
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = if matches!(role, CertRole::Node | CertRole::Proxy) {
        vec![ServerAuth, ClientAuth]
    } else {
        vec![ClientAuth]
    };
    params.use_authority_key_identifier_extension = true;
    let key = KeyPair::generate()?;
    let certificate = params.signed_by(&key, &Issuer::new(authority(&signer, 0)?, signer))?;
    write(dir, AUTHORITY_FILE, &trusted, PUBLIC_MODE)?;
    write(dir, KEY_FILE, &key.serialize_pem(), PRIVATE_MODE)?;
    write(dir, CERTIFICATE_FILE, &certificate.pem(), PUBLIC_MODE)?;
    say!("{}: a {} certificate for {days} days.", dir.display(), role.organizational_unit());
    // Warn if the result is unusable, for example because the CA has expired or was not created by this tool.
    if let Err(error) = tls::install(dir) {
        eprintln!("rutile: warning: {error}");
    }
    Ok(())
}

/// Writes a file atomically, because a running process may reload it at any time.
fn write(dir: &Path, name: &str, text: &str, mode: u32) -> CertResult {
    let write_file = || {
        std::fs::create_dir_all(dir)?;
        let mut file = tempfile::Builder::new().permissions(Permissions::from_mode(mode)).tempfile_in(dir)?;
        file.write_all(text.as_bytes())?;
        file.persist(dir.join(name))?.sync_all()
    };
    Ok(write_file().map_err(|error| format!("{}: {error}", dir.join(name).display()))?)
}
