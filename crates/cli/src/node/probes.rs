//! Serves the probes and the metrics of a node on an address that may be open to the network
//! (ADR 0079). No request needs a token, changes anything, or reaches the interface of the node.
//!
//! ```text
//!               joins   runs                     stops
//!   /livez      200     its task answers         200
//!   /startupz   503     200                      200
//!   /readyz     503     `Health::is_ready`       503
//! ```

use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use hyper::header::{ALLOW, CONTENT_TYPE, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use knhk_mesh::Mesh;
use knhk_mesh::background::Background;
use knhk_mesh::config_file::NodeConfig;
use knhk_mesh::health::Health;
use knhk_mesh::{Problem, Warning};
use tokio::net::TcpListener;
use tokio::sync::{Mutex, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep, timeout};

use super::telemetry::Metrics;
use crate::failure::{Failure, Local};
use crate::process::boxed;

const MAX_CONNECTIONS: usize = 64;
/// The maximum number of bytes of a request.
const MAX_REQUEST: usize = 16 << 10;
/// How long a connection may take for its one request.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the node may take to tell its health.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(3);
/// Answers are cached this long, so that a flood of requests does not reach the node.
const CACHE_TTL: Duration = Duration::from_millis(250);
/// The pause after `accept` has failed.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

#[derive(Clone)]
enum Stage {
    Joining,
    Running(Mesh),
    Stopping,
}

/// The server, if the configuration asks for one. Dropping it closes the port.
pub(crate) struct Probes {
    stage: watch::Sender<Stage>,
    background: Background,
    _server: JoinSet<()>,
}

impl Probes {
    pub(crate) async fn open(
        config: &NodeConfig,
        metrics: Option<Metrics>,
    ) -> Result<Self, Failure> {
        let (sender, stage) = watch::channel(Stage::Joining);
        let background = Background::default();
        let mut server = JoinSet::new();
        if let Some(address) = config.probes {
            let listener = TcpListener::bind(address).await.map_err(|why| {
                let message = format!("cannot serve the probes on {address}: {why}");
                Failure::new(Local::Bind, &message, "choose another address: --probes IP:PORT")
            })?;
            let (health, page) = Default::default();
            let endpoints = Arc::new(Endpoints { stage, metrics, health, page });
            let serving = serve(listener, endpoints, CONNECTION_TIMEOUT);
            server.spawn(background.watch("probe server", serving));
        }
        Ok(Probes { stage: sender, background, _server: server })
    }

    /// Programs can use the node from now on.
    pub(crate) fn node_runs(&self, mesh: &Mesh) {
        mesh.background().include(&self.background);
        self.stage.send_replace(Stage::Running(mesh.clone()));
    }

    pub(crate) fn node_stops(&self) {
        self.stage.send_replace(Stage::Stopping);
    }
}

async fn serve(listener: TcpListener, endpoints: Arc<Endpoints>, limit: Duration) {
    let mut connections = JoinSet::new();
    let mut by_age: VecDeque<AbortHandle> = VecDeque::new();
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            sleep(ACCEPT_PAUSE).await;
            continue;
        };
        while connections.try_join_next().is_some() {}
        by_age.retain(|connection| !connection.is_finished());
        // Evict the oldest connection. If a probe had to queue behind idle clients, they could get
        // the node restarted.
        if by_age.len() >= MAX_CONNECTIONS {
            by_age.pop_front().iter().for_each(AbortHandle::abort);
        }
        let endpoints = Arc::clone(&endpoints);
        let service = service_fn(move |request: Request<_>| {
            let (endpoints, (head, _)) = (Arc::clone(&endpoints), request.into_parts());
            async move {
                let response = endpoints.respond(&head.method, head.uri.path()).await;
                Ok::<_, Infallible>(response)
            }
        });
        let connection = http1::Builder::new()
            .keep_alive(false)
            .max_buf_size(MAX_REQUEST)
            .serve_connection(TokioIo::new(stream), service);
        by_age.push_back(
            connections.spawn(boxed(async move { drop(timeout(limit, connection).await) })),
        );
        // Let the evicted connection close its socket, and the new one read its request.
        tokio::task::yield_now().await;
    }
}

/// An overloaded node may not have the time to ask the voters first. Their last answer counts then,
/// because a restart would only add to its work.
async fn health_of(mesh: &Mesh) -> Option<Health> {
    let (probed, recent) = tokio::join!(
        timeout(HEALTH_TIMEOUT, mesh.health()),
        timeout(HEALTH_TIMEOUT, mesh.recent_health()),
    );
    probed.or(recent).ok()?.ok()
}

fn needs_restart(health: &Health) -> bool {
    health.problems.iter().any(|it| matches!(it, Problem::PartFailed { restarts: false, .. }))
}

/// A value that is recomputed when it is older than [`CACHE_TTL`].
#[derive(Default)]
struct Cached<T>(Mutex<Option<(Instant, T)>>);

impl<T: Clone> Cached<T> {
    async fn get_or(&self, make: impl Future<Output = T>) -> T {
        let mut last = self.0.lock().await;
        match &*last {
            Some((at, value)) if at.elapsed() < CACHE_TTL => value.clone(),
            _ => {
                let value = make.await;
                last.insert((Instant::now(), value)).1.clone()
            }
        }
    }
}

struct Endpoints {
    stage: watch::Receiver<Stage>,
    metrics: Option<Metrics>,
    /// `None` if the node has not answered.
    health: Cached<Option<Health>>,
    page: Cached<String>,
}

impl Endpoints {
    async fn respond(&self, method: &Method, path: &str) -> Response<String> {
        let (status, body) = match *method {
            Method::GET | Method::HEAD => self.answer(path).await,
            _ => (StatusCode::METHOD_NOT_ALLOWED, "use GET\n".into()),
        };
        let mut response = Response::new(body);
        *response.status_mut() = status;
        let kind = HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8");
        response.headers_mut().insert(CONTENT_TYPE, kind);
        response.headers_mut().insert(ALLOW, HeaderValue::from_static("GET, HEAD"));
        response
    }

    async fn answer(&self, path: &str) -> (StatusCode, String) {
        let not = |why: &str| (StatusCode::SERVICE_UNAVAILABLE, format!("{why}\n"));
        let ok = (StatusCode::OK, "ok\n".to_owned());
        let stage = self.stage.borrow().clone();
        match (path, stage, &self.metrics) {
            ("/metrics", _, Some(page)) => {
                (StatusCode::OK, self.page.get_or(async { page() }).await)
            }
            ("/livez" | "/readyz", Stage::Running(mesh), _) => {
                match self.health.get_or(health_of(&mesh)).await {
                    None => not("the node does not answer"),
                    Some(health) if path == "/livez" && needs_restart(&health) => {
                        not("a part of the node has failed")
                    }
                    Some(health) if path == "/livez" || health.is_ready() => ok,
                    // Only the codes are shown, because the messages name members and addresses.
                    Some(health) => {
                        let mut names = Vec::from_iter(health.problems.iter().map(Problem::name));
                        names.extend(health.initial_sync().map(Warning::name));
                        not(&format!("not ready: {}", names.join(", ")))
                    }
                }
            }
            ("/startupz" | "/readyz", Stage::Joining, _) => not("the node is starting or joining"),
            ("/readyz", Stage::Stopping, _) => not("the node is stopping"),
            ("/livez" | "/startupz", ..) => ok,
            _ => (StatusCode::NOT_FOUND, "not found\n".into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpStream;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_node_with_a_failed_part_is_not_live() {
        let mesh = knhk_mesh_testkit::on_loopback().join().await.unwrap();
        let (_sender, stage) = watch::channel(Stage::Running(mesh.clone()));
        let (health, page) = Default::default();
        let endpoints = Endpoints { stage, metrics: None, health, page };
        assert_eq!(endpoints.answer("/livez").await.0, StatusCode::OK);

        mesh.background().watch("file repair", async { panic!("injected") }).await;
        sleep(CACHE_TTL).await;
        assert_eq!(endpoints.answer("/livez").await.0, StatusCode::SERVICE_UNAVAILABLE);
    }

    #[tokio::test]
    async fn the_oldest_silent_client_loses_its_place_to_a_probe() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let ((_sender, stage), (health, page)) =
            (watch::channel(Stage::Joining), Default::default());
        let endpoints = Arc::new(Endpoints { stage, metrics: None, health, page });
        tokio::spawn(serve(listener, endpoints, Duration::from_secs(86_400)));
        let mut clients = Vec::new();
        for _ in 0..=MAX_CONNECTIONS {
            clients.push(TcpStream::connect(address).await.unwrap());
        }
        let closed = timeout(Duration::from_secs(60), clients[0].read(&mut [0])).await;
        assert_eq!(closed.unwrap().unwrap(), 0);
        for kept in [1, MAX_CONNECTIONS] {
            let mut answer = String::new();
            clients[kept].write_all(b"GET /livez HTTP/1.1\r\n\r\n").await.unwrap();
            clients[kept].read_to_string(&mut answer).await.unwrap();
            assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
        }
    }
}
