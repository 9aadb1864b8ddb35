//! One request to a collector, over gRPC or over HTTP with protobuf.

use std::io::Write;
use std::net::IpAddr;
use std::path::Path;

use flate2::Compression;
use flate2::write::GzEncoder;
use hyper::header::{CONTENT_ENCODING, CONTENT_TYPE, HeaderValue};
use logs::v1::logs_service_client::LogsServiceClient;
use logs::v1::{ExportLogsServiceRequest, ExportLogsServiceResponse};
use metrics::v1::metrics_service_client::MetricsServiceClient;
use metrics::v1::{ExportMetricsServiceRequest, ExportMetricsServiceResponse};
use opentelemetry_proto::tonic::collector::{logs, metrics, trace};
use prost::Message;
use reqwest::redirect::Policy;
use reqwest::{Client, Url};
use tonic::codec::CompressionEncoding;
use tonic::metadata::MetadataMap;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};
use trace::v1::trace_service_client::TraceServiceClient;
use trace::v1::{ExportTraceServiceRequest, ExportTraceServiceResponse};

use super::failure::Failure;
use crate::settings::{Protocol, Target};

const USER_AGENT: &str = concat!("knhk-mesh/", env!("CARGO_PKG_VERSION"));
/// The most bytes of an answer that are read.
const MAX_ANSWER: usize = 64 << 10;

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

/// The contents of the files for TLS.
#[derive(Default)]
struct Pem {
    authority: Option<Vec<u8>>,
    /// The client's certificate and its key.
    identity: Option<[Vec<u8>; 2]>,
}

impl Pem {
    fn read(target: &Target) -> Result<Self, String> {
        let read = |file: &Path| {
            std::fs::read(file).map_err(|error| format!("cannot read {}: {error}", file.display()))
        };
        let identity = match &target.identity {
            Some([certificate, key]) => Some([read(certificate)?, read(key)?]),
            None => None,
        };
        Ok(Pem { authority: target.authority.as_deref().map(read).transpose()?, identity })
    }
}

/// Stands for the number of rejected items if the collector does not know the signal.
pub(super) const UNKNOWN_SIGNAL: i64 = i64::MAX;

impl Connection {
    /// Reads the files for TLS anew, so that a renewed certificate needs no restart.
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
                // A collector that only takes some signals still gets those.
                Err(status) if status.code() == tonic::Code::Unimplemented => Ok(UNKNOWN_SIGNAL),
                answer => answer.map_err(|status| Failure::of_grpc(&status)),
            },
            Connection::Http(client, url) => post(client.post(url.clone()), request, target).await,
        }
    }
}

fn grpc(url: String, pem: Option<Pem>) -> Result<Connection, Error> {
    let mut endpoint = Endpoint::from_shared(url)?.user_agent(USER_AGENT)?;
    if let Some(Pem { authority, identity }) = pem {
        let mut tls = match authority {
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
    // reqwest takes the provider of the process, which may have one already.
    let _ = rustls::crypto::ring::default_provider().install_default();
    let url = Url::parse(url)?;
    // A redirection would take the headers to another host.
    let mut client = Client::builder().user_agent(USER_AGENT).redirect(Policy::none());
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    if host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback()) {
        client = client.no_proxy();
    }
    // Without TLS, a system that has no authorities will do.
    let Pem { authority, identity } =
        pem.unwrap_or_else(|| Pem { authority: Some(Vec::new()), ..Pem::default() });
    if let Some(pem) = authority {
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
            let mut client = $client::new(channel).max_decoding_message_size(MAX_ANSWER);
            if target.gzip {
                let gzip = CompressionEncoding::Gzip;
                client = client.send_compressed(gzip).accept_compressed(gzip);
            }
            let mut request = tonic::Request::new($request.clone());
            *request.metadata_mut() = MetadataMap::from_headers(target.headers.clone());
            let answer = client.export(request).await?.into_inner();
            answer.partial_success.map_or(0, |partial| partial.$rejected)
        }};
    }
    Ok(match request {
        Request::Metrics(all) => export!(MetricsServiceClient, all, rejected_data_points),
        Request::Spans(all) => export!(TraceServiceClient, all, rejected_spans),
        Request::Events(all) => export!(LogsServiceClient, all, rejected_log_records),
    })
}

async fn post(
    post: reqwest::RequestBuilder,
    request: &Request,
    target: &Target,
) -> Result<i64, Failure> {
    let mut body = match request {
        Request::Metrics(all) => all.encode_to_vec(),
        Request::Spans(all) => all.encode_to_vec(),
        Request::Events(all) => all.encode_to_vec(),
    };
    let mut headers = target.headers.clone();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/x-protobuf"));
    if target.gzip {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
        let compressed = encoder.write_all(&body).and_then(|()| encoder.finish());
        body = compressed.map_err(|error| Failure::caused_by(&error))?;
        headers.insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    }
    let answer = post.headers(headers).body(body).send().await;
    let mut answer = answer.map_err(|error| Failure::caused_by(&error))?;
    let mut body = Vec::new();
    // The status says whether the request counts, even if the rest of the answer is lost.
    while body.len() < MAX_ANSWER
        && let Ok(Some(piece)) = answer.chunk().await
    {
        body.extend(piece);
    }
    if !answer.status().is_success() {
        return Err(Failure::of_http(answer.status(), answer.headers(), &body));
    }
    Ok(rejected(request, &body).unwrap_or(0))
}

fn rejected(request: &Request, answer: &[u8]) -> Option<i64> {
    Some(match request {
        Request::Metrics(_) => {
            ExportMetricsServiceResponse::decode(answer).ok()?.partial_success?.rejected_data_points
        }
        Request::Spans(_) => {
            ExportTraceServiceResponse::decode(answer).ok()?.partial_success?.rejected_spans
        }
        Request::Events(_) => {
            ExportLogsServiceResponse::decode(answer).ok()?.partial_success?.rejected_log_records
        }
    })
}
