//! A collector that demands TLS, a client certificate and a token, over gRPC or HTTP.

use std::io::Read;
use std::net::SocketAddr;
use std::process::Command;
use std::sync::Arc;

use knhk_mesh_testkit::{Folder, command};
use opentelemetry_proto::tonic::collector::logs::v1::logs_service_server::LogsService;
use opentelemetry_proto::tonic::collector::metrics::v1::metrics_service_server::MetricsService;
use opentelemetry_proto::tonic::collector::trace::v1::trace_service_server::TraceService;
use prost::Message;
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::runtime::Runtime;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::{RootCertStore, ServerConfig, crypto};
use tonic::metadata::{MetadataKey, MetadataMap};
use tonic::transport::server::TcpIncoming;
use tonic::transport::{Certificate, Identity, Server, ServerTlsConfig};
use tonic::{Code, Request};

use super::collector::Collector;

pub(super) const PROTOCOLS: [&str; 2] = ["grpc", "http/protobuf"];
pub(super) const TOKEN: &str = "s3cr3t-t0ken";

pub(super) struct Secured {
    pub(super) collector: Collector,
    pub(super) folder: Folder,
    protocol: &'static str,
    /// Keeps the port while nothing listens, so that connections are refused.
    port: TcpSocket,
}

fn socket(address: SocketAddr) -> TcpSocket {
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_reuseport(true).unwrap();
    socket.bind(address).unwrap();
    socket
}

fn pem(kind: &str, der: &[u8]) -> String {
    format!("-----BEGIN {kind}-----\n{}\n-----END {kind}-----\n", data_encoding::BASE64.encode(der))
}

/// Writes `ca.crt`, and a certificate and a key for `server` and for `client`.
fn write_certificates(folder: &Folder) {
    let mut params = CertificateParams::default();
    let key = KeyPair::generate().unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.distinguished_name.push(DnType::CommonName, "authority");
    folder.write("ca.crt", &pem("CERTIFICATE", params.self_signed(&key).unwrap().der()));
    let issuer = Issuer::new(params, key);
    for name in ["server", "client"] {
        let key = KeyPair::generate().unwrap();
        let params = CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
        let certificate = params.signed_by(&key, &issuer).unwrap();
        folder.write(&format!("{name}.crt"), &pem("CERTIFICATE", certificate.der()));
        folder.write(&format!("{name}.key"), &pem("PRIVATE KEY", key.serialized_der()));
    }
}

impl Secured {
    pub(super) fn new(protocol: &'static str) -> Self {
        let folder = Folder::new();
        let port = socket(([127, 0, 0, 1], 0).into());
        write_certificates(&folder);
        let collector = Collector::at(format!("https://{}", port.local_addr().unwrap()));
        collector.received.lock().token = Some(format!("Bearer {TOKEN}"));
        Secured { collector, folder, protocol, port }
    }

    /// The binary, with the variables that lead it here.
    pub(super) fn command(&self) -> Command {
        let mut command = command();
        for (option, value) in [
            ("ENDPOINT", self.collector.url.clone()),
            ("PROTOCOL", self.protocol.into()),
            ("COMPRESSION", "gzip".into()),
            ("HEADERS", format!("authorization=Bearer%20{TOKEN}")),
            ("CERTIFICATE", self.folder.at("ca.crt")),
            ("CLIENT_CERTIFICATE", self.folder.at("client.crt")),
            ("CLIENT_KEY", self.folder.at("client.key")),
        ] {
            command.env(format!("OTEL_EXPORTER_OTLP_{option}"), value);
        }
        command
    }

    /// It listens until the runtime is dropped.
    pub(super) fn listen(&self) -> Runtime {
        let runtime = Runtime::new().unwrap();
        let _inside = runtime.enter();
        let listener = socket(self.port.local_addr().unwrap()).listen(64).unwrap();
        let [authority, certificate, key] = ["ca.crt", "server.crt", "server.key"]
            .map(|name| std::fs::read(self.folder.path(name)).unwrap());
        if self.protocol == "grpc" {
            let tls = ServerTlsConfig::new()
                .identity(Identity::from_pem(certificate, key))
                .client_ca_root(Certificate::from_pem(authority));
            let server = self.collector.services(Server::builder().tls_config(tls).unwrap());
            runtime.spawn(server.serve_with_incoming(TcpIncoming::from(listener)));
        } else {
            let acceptor = acceptor(&authority, &certificate, &key);
            runtime.spawn(serve_http(self.collector.clone(), listener, acceptor));
        }
        runtime
    }
}

fn acceptor(authority: &[u8], certificate: &[u8], key: &[u8]) -> TlsAcceptor {
    #[allow(deprecated, reason = "ring has no post-quantum key exchange, which we do not use")]
    let provider = Arc::new(crypto::ring::default_provider());
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(authority).unwrap()).unwrap();
    let clients = WebPkiClientVerifier::builder_with_provider(roots.into(), provider.clone());
    let chain = vec![CertificateDer::from_pem_slice(certificate).unwrap()];
    let config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_client_cert_verifier(clients.build().unwrap())
        .with_single_cert(chain, PrivateKeyDer::from_pem_slice(key).unwrap());
    Arc::new(config.unwrap()).into()
}

async fn serve_http(collector: Collector, listener: TcpListener, acceptor: TlsAcceptor) {
    while let Ok((stream, _)) = listener.accept().await {
        tokio::spawn(answer_all(collector.clone(), stream, acceptor.clone()));
    }
}

async fn answer_all(collector: Collector, stream: TcpStream, tls: TlsAcceptor) -> Option<()> {
    let mut stream = BufReader::new(tls.accept(stream).await.ok()?);
    loop {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            stream.read_line(&mut head).await.ok().filter(|read| *read > 0)?;
        }
        let mut headers = MetadataMap::new();
        for (name, value) in head.lines().filter_map(|line| line.split_once(": ")) {
            headers
                .insert(MetadataKey::from_bytes(name.as_bytes()).unwrap(), value.parse().unwrap());
        }
        let header = |name: &str| headers.get(name).unwrap().to_str().unwrap().to_owned();
        assert_eq!(header("content-type"), "application/x-protobuf");
        assert_eq!(header("content-encoding"), "gzip");
        let mut compressed = vec![0; header("content-length").parse().unwrap()];
        let mut body = vec![];
        stream.read_exact(&mut compressed).await.ok()?;
        flate2::read::GzDecoder::new(&compressed[..]).read_to_end(&mut body).unwrap();
        let result = match head.split(' ').nth(1).unwrap() {
            path if collector.received.lock().missing_paths.contains(&path) => {
                Err(tonic::Status::not_found(""))
            }
            "/v1/metrics" => {
                MetricsService::export(&collector, read(headers, &body)).await.map(drop)
            }
            "/v1/traces" => TraceService::export(&collector, read(headers, &body)).await.map(drop),
            "/v1/logs" => LogsService::export(&collector, read(headers, &body)).await.map(drop),
            other => panic!("{other}"),
        };
        let (status, body) = match result {
            Ok(()) => ("200 OK", Vec::new()),
            Err(why) if why.code() == Code::NotFound => ("404 Not Found", Vec::new()),
            Err(why) => {
                let is_passing = why.code() == Code::Unavailable;
                let status = [&[0x12][..], &why.message().as_bytes().to_vec().encode_to_vec()[1..]];
                (if is_passing { "503 Busy\r\nretry-after: 1" } else { "401 No" }, status.concat())
            }
        };
        let head = format!("HTTP/1.1 {status}\r\ncontent-length: {}\r\n\r\n", body.len());
        stream.write_all(&[head.as_bytes(), &body].concat()).await.ok()?;
        stream.flush().await.ok()?;
    }
}

fn read<T: Message + Default>(headers: MetadataMap, body: &[u8]) -> Request<T> {
    Request::from_parts(headers, Default::default(), T::decode(body).unwrap())
}
