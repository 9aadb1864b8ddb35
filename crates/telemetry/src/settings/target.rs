//! The OTLP exporter options of one signal: endpoint, protocol, headers and TLS.

use std::path::PathBuf;
use std::time::Duration;

use hyper::header::{HeaderMap, HeaderName, HeaderValue};
use knhk_mesh::config_file::sections::Observability;
use reqwest::Url;

use super::variables::{BOOLEAN, MILLISECONDS, Variables, boolean, milliseconds, pairs};

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);
/// Used when a variable sets the timeout to 0, which means no limit.
const NO_TIMEOUT: Duration = Duration::from_millis(u32::MAX as u64);
const GRPC_PORT: u16 = 4_317;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Protocol {
    Grpc,
    Http,
}

/// It has no `Debug`, because its headers are secrets.
#[derive(Clone)]
pub(crate) struct Target {
    /// The URL from a variable. Without it, the node's configuration names each region's collector.
    url: Option<String>,
    /// The path to append for OTLP/HTTP; `None` if the URL is specific to this signal.
    path: Option<String>,
    pub(crate) protocol: Protocol,
    pub(crate) headers: HeaderMap,
    pub(crate) gzip: bool,
    pub(crate) timeout: Duration,
    /// A file of CA certificates that replaces the system's roots.
    pub(crate) ca_file: Option<PathBuf>,
    /// The files of the client's certificate and key.
    pub(crate) identity: Option<[PathBuf; 2]>,
}

/// The name of a variable whose value prevents the export, and the reason.
type InvalidVariable = (String, &'static str);

impl Target {
    /// `signal` is `TRACES`, `METRICS` or `LOGS`.
    pub(super) fn read(
        variables: &mut Variables,
        signal: &str,
        keys: &Observability,
    ) -> Option<Self> {
        let selection = format!("OTEL_{signal}_EXPORTER");
        let is_wanted = variables.get(&selection, "otlp or none", |text| {
            let has = |word| text.split(',').any(|item| item.trim().eq_ignore_ascii_case(word));
            if has("otlp") { Some(true) } else { has("none").then_some(false) }
        });
        let has_keys = keys.collectors().next().is_some();
        // The token and the protocol of one collector must not be used with another one.
        let mut none = Variables::new([]);
        let variables = match variables.strict(signal, "ENDPOINT") {
            Some((name, _)) if has_keys => {
                let why = "it is ignored with its options, because the node's configuration names \
                           a collector; unset one of the two";
                variables.warn(&name, why);
                &mut none
            }
            _ => variables,
        };
        let read = Target::options(variables, signal, has_keys);
        let mut target = match read {
            _ if is_wanted == Some(false) => return None,
            Ok(target) => target,
            Err((name, why)) => {
                variables.warn(&name, &format!("nothing is sent with it, because {why}"));
                return None;
            }
        };
        if target.url.is_none() && !has_keys {
            let port = if target.protocol == Protocol::Grpc { GRPC_PORT } else { GRPC_PORT + 1 };
            target.url = Some(is_wanted.map(|_| format!("http://localhost:{port}"))?);
        }
        let is_secure = |url: &String| url.starts_with("https://");
        let has_tls =
            target.url.as_ref().map_or_else(|| keys.collectors().all(is_secure), is_secure);
        for option in ["CERTIFICATE", "CLIENT_CERTIFICATE", "CLIENT_KEY"] {
            let Some((name, file)) = variables.strict(signal, option) else { continue };
            if !has_tls {
                variables.warn(&name, "it has no effect without https:// in the endpoint");
            } else if let Err(error) = std::fs::File::open(file) {
                variables.warn(&name, &format!("its file cannot be read: {error}"));
            }
        }
        Some(target)
    }

    fn options(
        variables: &mut Variables,
        signal: &str,
        has_keys: bool,
    ) -> Result<Self, InvalidVariable> {
        let word = |text: &str| text.to_ascii_lowercase();
        let protocol = variables.option((signal, "PROTOCOL"), "grpc or http/protobuf", |text| {
            match &word(text)[..] {
                "grpc" => Some(Protocol::Grpc),
                other => (other == "http/protobuf").then_some(Protocol::Http),
            }
        });
        let gzip = variables.option((signal, "COMPRESSION"), "gzip or none", |text| {
            ["none", "gzip"].iter().position(|known| *known == word(text))
        });
        let timeout = variables.option((signal, "TIMEOUT"), MILLISECONDS, milliseconds);
        let is_insecure = variables.option((signal, "INSECURE"), BOOLEAN, boolean) == Some(true);
        let [endpoint, headers, ca_file, certificate, key] =
            ["ENDPOINT", "HEADERS", "CERTIFICATE", "CLIENT_CERTIFICATE", "CLIENT_KEY"]
                .map(|option| variables.strict(signal, option));
        let is_signal_specific = endpoint.as_ref().is_some_and(|(name, _)| name.contains(signal));
        let url = endpoint.map(|(name, text)| url(&text, is_insecure).map_err(|why| (name, why)));
        let url = url.transpose()?;
        // The default is gRPC for a collector from the node's configuration, and for port 4317.
        let defaults_to_grpc = url.as_ref().map_or(has_keys, |(_, port)| *port == Some(GRPC_PORT));
        let identity = match (certificate, key) {
            (Some((_, certificate)), Some((_, key))) => Some([certificate.into(), key.into()]),
            (None, None) => None,
            (Some((name, _)), None) => return Err((name, "the client's key is missing")),
            (None, Some((name, _))) => return Err((name, "the client's certificate is missing")),
        };
        let wrong = "it takes name=value,name=value, in percent-encoded ASCII";
        let headers = headers.map(|(name, text)| header_map(&text).ok_or((name, wrong)));
        Ok(Target {
            url: url.map(|(url, _)| url),
            path: (!is_signal_specific).then(|| format!("/v1/{}", word(signal))),
            protocol: protocol.unwrap_or(if defaults_to_grpc {
                Protocol::Grpc
            } else {
                Protocol::Http
            }),
            headers: headers.transpose()?.unwrap_or_default(),
            gzip: gzip == Some(1),
            timeout: match timeout {
                None => DEFAULT_TIMEOUT,
                Some(Duration::ZERO) => NO_TIMEOUT,
                Some(timeout) => timeout,
            },
            ca_file: ca_file.map(|(_, file)| file.into()),
            identity,
        })
    }

    /// The URL for the nodes of `region`, if they have a collector.
    pub(crate) fn url(&self, keys: &Observability, region: &str) -> Option<String> {
        let own = self.url.as_ref().map(|url| url.replace("{region}", region));
        let url = own.or_else(|| keys.collector(region))?;
        let url = if url.contains("://") { url } else { format!("http://{url}") };
        Some(match &self.path {
            Some(path) if self.protocol == Protocol::Http => {
                format!("{}{path}", url.trim_end_matches('/'))
            }
            _ => url,
        })
    }
}

/// The endpoint with a scheme, and its port.
fn url(text: &str, is_insecure: bool) -> Result<(String, Option<u16>), &'static str> {
    let default_scheme = if is_insecure { "http" } else { "https" };
    let (scheme, rest) = text.split_once("://").unwrap_or((default_scheme, text));
    let text = format!("{}://{rest}", scheme.to_ascii_lowercase());
    let url = Url::parse(&text.replace("{region}", "region")).ok();
    let url = url.filter(|url| ["http", "https"].contains(&url.scheme()) && url.has_host());
    let url = url.ok_or("it takes a URL such as https://collector:4318")?;
    if !url.username().is_empty() || url.password().is_some() || url.query().is_some() {
        return Err("it takes no user, password or query: use OTEL_EXPORTER_OTLP_HEADERS");
    }
    Ok((text, url.port()))
}

fn header_map(text: &str) -> Option<HeaderMap> {
    let header = |(name, value): (String, String)| {
        let mut value =
            HeaderValue::try_from(Some(value).filter(|value| value.is_ascii())?).ok()?;
        value.set_sensitive(true);
        Some((HeaderName::try_from(name).ok()?, value))
    };
    pairs(text)?.into_iter().map(header).collect()
}
