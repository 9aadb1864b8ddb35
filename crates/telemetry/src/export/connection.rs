//! One request to a collector, over gRPC or over HTTP with protobuf.

use std::io::Write;
use std::net::IpAddr;
use std::path::Path;

use flate2::Compression;
use flate2::write::GzEncoder;
use hyper::header::{CONTENT_ENCODING, CONTENT_TYPE, HeaderMap, HeaderValue};
use logs::v1::logs_service_client::LogsServiceClient;
use logs::v1::{ExportLogsServiceRequest, ExportLogsServiceResponse};
use metrics::v1::metrics_service_client::MetricsServiceClient;
use metrics::v1::{ExportMetricsServiceRequest, ExportMetricsServiceResponse};
use opentelemetry_proto::tonic::collector::{logs, metrics, trace};
use prost::Message;
use reqwest::redirect::Policy;
use reqwest::{Client, StatusCode, Url};
use tonic::codec::CompressionEncoding;
use tonic::metadata::MetadataMap;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};
use trace::v1::trace_service_client::TraceServiceClient;
use trace::v1::{ExportTraceServiceRequest, ExportTraceServiceResponse};

use knhk_mesh::storage::text_file;

use super::failure::Failure;
use crate::settings::{Protocol, Target};

const USER_AGENT: &str = concat!("knhk-mesh/", env!("CARGO_PKG_VERSION"));
/// Limit on the size of a response body.
const MAX_RESPONSE_BYTES: usize = 64 << 10;
/// What OTLP/HTTP appends to the URL of a collector, for each signal.
const SIGNAL_PATHS: [&str; 3] = ["/v1/traces", "/v1/metrics", "/v1/logs"];
/// The statuses with which a server refuses a path that it does not serve.
const UNKNOWN_PATH: [StatusCode; 3] =
    [StatusCode::NOT_FOUND, StatusCode::METHOD_NOT_ALLOWED, StatusCode::NOT_IMPLEMENTED];

type Error = Box<dyn std::error::Error + Send + Sync>;

pub(super) enum Request {
    Metrics(ExportMetricsServiceRequest),
    Spans(ExportTraceServiceRequest),
    Events(ExportLogsServiceRequest),
}

pub(super) enum Connection {
    Grpc(Channel),
    Http(Client, Url),
}

/// The contents of the TLS files.
#[derive(Default)]
struct Pem {
    ca_certificates: Option<Vec<u8>>,
    /// The client's certificate and its key.
    identity: Option<[Vec<u8>; 2]>,
}

impl Pem {
    fn read(target: &Target) -> Result<Self, String> {
        let read = |file: &Path| {
            text_file::read_bytes(file, text_file::MAX_BYTES)
                .map_err(|error| format!("cannot read {}: {error}", file.display()))
        };
        let identity = match &target.identity {
            Some([certificate, key]) => Some([read(certificate)?, read(key)?]),
            None => None,
        };
        Ok(Pem { ca_certificates: target.ca_file.as_deref().map(read).transpose()?, identity })
    }
}

/// Returned instead of a count of rejected items if the collector does not implement the signal.
pub(super) const UNKNOWN_SIGNAL: i64 = i64::MAX;

impl Connection {
    /// Reads the TLS files each time, so that a renewed certificate needs no restart.
    pub(super) async fn open(url: &str, target: &Target) -> Result<Self, Failure> {
        let (url, target) = (url.to_owned(), target.clone());
        let prepare = move || {
            let pem = url.starts_with("https://").then(|| Pem::read(&target)).transpose()?;
            match target.protocol {
                Protocol::Grpc => grpc(url, pem),
                Protocol::Http => http(&url, pem),
            }
        };
        let prepared = tokio::task::spawn_blocking(prepare).await;
        let prepared = prepared.map_err(|error| Failure::caused_by(&error))?;
        prepared.map_err(|error| Failure::caused_by(&*error))
    }

    /// Returns the number of items that the collector has rejected.
    pub(super) async fn send(&self, request: &Request, target: &Target) -> Result<i64, Failure> {
        match self {
            Connection::Grpc(channel) => match call(channel.clone(), request, target).await {
                // Not a failure: a collector may implement only some of the signals.
                Err(status) if status.code() == tonic::Code::Unimplemented => Ok(UNKNOWN_SIGNAL),
                response => response.map_err(|status| Failure::of_grpc(&status)),
            },
            Connection::Http(client, url) => {
                let (status, headers, body) =
                    post(client, url.as_str(), encode(request), target).await?;
                if status.is_success() {
                    Ok(rejected(request, &body).unwrap_or(0))
                } else if UNKNOWN_PATH.contains(&status)
                    && takes_another_signal(client, url, target).await
                {
                    Ok(UNKNOWN_SIGNAL)
                } else {
                    Err(Failure::of_http(status, &headers, &body))
                }
            }
        }
    }
}

fn grpc(url: String, pem: Option<Pem>) -> Result<Connection, Error> {
    let mut endpoint = Endpoint::from_shared(url)?.user_agent(USER_AGENT)?;
    if let Some(Pem { ca_certificates, identity }) = pem {
        let mut tls = match ca_certificates {
            Some(pem) => ClientTlsConfig::new().ca_certificate(Certificate::from_pem(pem)),
            None => ClientTlsConfig::new().with_native_roots(),
        };
        if let Some([certificate, key]) = identity {
            tls = tls.identity(Identity::from_pem(certificate, key));
        }
        endpoint = endpoint.tls_config(tls)?;
    }
    Ok(Connection::Grpc(endpoint.connect_lazy()))
}

fn http(url: &str, pem: Option<Pem>) -> Result<Connection, Error> {
    // reqwest uses the process-wide crypto provider. The error only means that one is installed.
    #[allow(deprecated, reason = "ring has no post-quantum key exchange, which we do not use")]
    let _ = rustls::crypto::ring::default_provider().install_default();
    let url = Url::parse(url)?;
    // Following a redirect would send the secret headers to another host.
    let mut client = Client::builder().user_agent(USER_AGENT).redirect(Policy::none());
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    if host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback()) {
        client = client.no_proxy();
    }
    // Plain HTTP gets an empty root store, so that it works on a system without CA certificates.
    let Pem { ca_certificates, identity } =
        pem.unwrap_or_else(|| Pem { ca_certificates: Some(Vec::new()), ..Pem::default() });
    if let Some(pem) = ca_certificates {
        client = client.tls_certs_only(reqwest::Certificate::from_pem_bundle(&pem)?);
    }
    if let Some(both) = identity {
        client = client.identity(reqwest::Identity::from_pem(&both.join(&b'\n'))?);
    }
    Ok(Connection::Http(client.build()?, url))
}

async fn call(channel: Channel, request: &Request, target: &Target) -> tonic::Result<i64> {
    macro_rules! export {
        ($client:ident, $request:ident, $rejected:ident) => {{
            let mut client = $client::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES);
            if target.gzip {
                let gzip = CompressionEncoding::Gzip;
                client = client.send_compressed(gzip).accept_compressed(gzip);
            }
            let mut request = tonic::Request::new($request.clone());
            *request.metadata_mut() = MetadataMap::from_headers(target.headers.clone());
            let response = client.export(request).await?.into_inner();
            response.partial_success.map_or(0, |partial| partial.$rejected)
        }};
    }
    Ok(match request {
        Request::Metrics(all) => export!(MetricsServiceClient, all, rejected_data_points),
        Request::Spans(all) => export!(TraceServiceClient, all, rejected_spans),
        Request::Events(all) => export!(LogsServiceClient, all, rejected_log_records),
    })
}

/// Tells a collector that lacks the signal of `url` from a wrong URL, with empty exports of the
/// other signals.
async fn takes_another_signal(client: &Client, url: &Url, target: &Target) -> bool {
    let url = url.as_str();
    let Some(base) = SIGNAL_PATHS.iter().find_map(|path| url.strip_suffix(path)) else {
        return false;
    };
    for path in SIGNAL_PATHS {
        if url.ends_with(path) {
            continue;
        }
        let answer = post(client, &format!("{base}{path}"), Vec::new(), target).await;
        if answer.is_ok_and(|(status, ..)| status.is_success()) {
            return true;
        }
    }
    false
}

fn encode(request: &Request) -> Vec<u8> {
    match request {
        Request::Metrics(all) => all.encode_to_vec(),
        Request::Spans(all) => all.encode_to_vec(),
        Request::Events(all) => all.encode_to_vec(),
    }
}

/// Returns the status, the headers and the body of the response.
async fn post(
    client: &Client,
    url: &str,
    mut body: Vec<u8>,
    target: &Target,
) -> Result<(StatusCode, HeaderMap, Vec<u8>), Failure> {
    let mut headers = target.headers.clone();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/x-protobuf"));
    if target.gzip {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
        let compressed = encoder.write_all(&body).and_then(|()| encoder.finish());
        body = compressed.map_err(|error| Failure::caused_by(&error))?;
        headers.insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    }
    let response = client.post(url).headers(headers).body(body).send().await;
    let mut response = response.map_err(|error| Failure::caused_by(&error))?;
    let mut body = Vec::new();
    // The status code decides the result, so an error while reading the body is ignored.
    while body.len() < MAX_RESPONSE_BYTES
        && let Ok(Some(piece)) = response.chunk().await
    {
        body.extend(piece);
    }
    Ok((response.status(), std::mem::take(response.headers_mut()), body))
}

fn rejected(request: &Request, response: &[u8]) -> Option<i64> {
    Some(match request {
        Request::Metrics(_) => {
            ExportMetricsServiceResponse::decode(response)
                .ok()?
                .partial_success?
                .rejected_data_points
        }
        Request::Spans(_) => {
            ExportTraceServiceResponse::decode(response).ok()?.partial_success?.rejected_spans
        }
        Request::Events(_) => {
            ExportLogsServiceResponse::decode(response).ok()?.partial_success?.rejected_log_records
        }
    })
}
