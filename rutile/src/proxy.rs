//! `rutile proxy`: see [`rutile_proxy`].

use std::sync::Arc;

use rutile_base::signals::StopSignals;
use rutile_engine::config::TlsConfig;
use rutile_net::AccessPolicy;
use rutile_proxy::{Config, Proxy, status};

use crate::cli::ProxyArgs;
use crate::error::{Error, Result};
use crate::ports::{Port, join_host_port, split_host_port};
use crate::{logging, security};

const DEFAULT_SQL_PORT: u16 = 4000;

/// Runs the proxy until it gets a signal.
///
/// # Errors
///
/// Fails if the options are invalid, a port is in use, or the nodes refuse the proxy.
pub async fn run(args: &ProxyArgs) -> Result<()> {
    logging::init(&args.log_level)?;
    let nodes = args.nodes.iter().map(|node| with_port(node)).collect::<Result<Vec<_>>>()?;
    let addresses: Vec<&str> = nodes.iter().chain([&args.addr]).map(String::as_str).collect();
    security::init_proxy_tls(args, &addresses)?;
    let mut signals = StopSignals::install()?;
    let listener = Port::claim(&args.addr, "MySQL protocol", "--addr")?.listen()?;
    let address = listener.local_addr().map_err(|error| Error::System(error.to_string()))?;
    if nodes.contains(&address.to_string()) {
        return Err(Error::Config(format!(
            "--nodes names the proxy's own address {address}; choose another with --addr"
        )));
    }

    // Clients get the proxy's certificate, or else a self-signed one.
    let tls_config = TlsConfig::default();
    let acceptor =
        rutile_server::tls::acceptor(&tls_config).map_err(Error::Config)?.expect("TLS is on by default");
    let tls = Box::new(move || rutile_server::tls::current(&acceptor, &tls_config));
    let proxy = Proxy::start(Config { nodes, tls, moves_after_every_command: args.move_after_every_command });
    if let Some(address) = &args.status_addr {
        let listener = Port::claim(address, "HTTP status", "--status-addr")?.listen()?;
        let router = status::router(Arc::clone(&proxy));
        tokio::spawn(rutile_net::serve(listener, router, AccessPolicy::OPEN, std::future::pending(), |_| ()));
    }

    let refused = async {
        match proxy.until_ready().await {
            Ok(()) => tracing::info!(%address, "the proxy is ready"),
            Err(refusal) => return Error::Config(refusal),
        }
        std::future::pending().await
    };
    tokio::select! {
        never = proxy.serve(listener) => match never {},
        error = refused => return Err(error),
        _ = signals.wait() => {}
    }
    signals.stop(proxy.stop()).await;
    Ok(())
}

/// Adds the default port to `HOST[:PORT]`.
fn with_port(node: &str) -> Result<String> {
    match split_host_port(node, DEFAULT_SQL_PORT) {
        Some((host, port)) => Ok(join_host_port(host, port)),
        None => Err(Error::Config(format!("--nodes: \"{node}\" is not of the form HOST or HOST:PORT"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_gets_the_default_port() {
        for (node, expected) in [
            ("db1", "db1:4000"),
            ("db1:1", "db1:1"),
            ("::1", "[::1]:4000"),
            ("[::1]", "[::1]:4000"),
            ("[::1]:1", "[::1]:1"),
        ] {
            assert_eq!(with_port(node).unwrap(), expected);
        }
        assert!(["", "db1:x", ":1", "mysql://db1:1"].iter().all(|node| with_port(node).is_err()));
    }
}
