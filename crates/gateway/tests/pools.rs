//! Calls to all servers with one name. The test plays the clients and the servers on TCP.

use std::time::Duration;

use knhk_mesh::Rights;
use knhk_mesh::admission::Grant;
use knhk_mesh_gateway::exposed::{Exposed, Load, Server};
use knhk_mesh_gateway::operations::{Expose, ListExposed};
use knhk_mesh_gateway::{Code, EventStream, Forwarder, PoolOptions};
use knhk_mesh_testkit::{
    InTime, TIMEOUT, agree, eventually, invited, on_loopback, started, within,
};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::Node;
use crate::exposed::{forwarder, reach, rest, send, write};
use crate::virtual_mesh::limit_jumps;

const OK: &str = "HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n";

/// A call at the server with this number, which has no answer yet.
type Arrival = (usize, TcpStream);

/// Passes the calls on, and has no card.
async fn serve(number: usize, listener: TcpListener, calls: mpsc::UnboundedSender<Arrival>) {
    let mut connections = JoinSet::new();
    while let Ok((socket, _)) = listener.accept().await {
        let calls = calls.clone();
        connections.spawn(async move {
            // The body stays in the socket.
            let (mut socket, mut head) = (BufReader::with_capacity(1, socket), String::new());
            while !head.ends_with("\r\n\r\n") && socket.read_line(&mut head).await.unwrap_or(0) > 0
            {
            }
            if head.starts_with("POST") || head.starts_with("GET /mcp") {
                drop(calls.send((number, socket.into_inner())));
            } else {
                drop(socket.write_all(OK.replace("200", "404").as_bytes()).await);
            }
        });
    }
}

fn bound(address: std::net::SocketAddr) -> TcpSocket {
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_reuseport(true).and_then(|()| socket.bind(address)).unwrap();
    socket
}

struct Site {
    nodes: Vec<Node>,
    /// Each server, with a socket that keeps its port while it is down.
    servers: Vec<(JoinSet<()>, TcpSocket)>,
    exposed: Vec<EventStream<Exposed>>,
    calls: mpsc::UnboundedSender<Arrival>,
    arrivals: mpsc::UnboundedReceiver<Arrival>,
}

impl Site {
    /// A node for each number, with a server that has so many slots.
    async fn start(slots: &[u32]) -> Site {
        let (calls, arrivals) = mpsc::unbounded_channel();
        let (servers, exposed) = Default::default();
        let mut site =
            Site { nodes: vec![Node::founder().await], servers, exposed, calls, arrivals };
        for number in 1..slots.len() {
            let named = on_loopback().name(format!("n{number}"));
            site.nodes.push(Node::of(invited(named, &site.nodes[0].mesh).await));
        }
        for (number, slots) in slots.iter().enumerate() {
            site.expose(number, *slots).await;
        }
        site
    }

    fn listen(&self, number: usize, port: &TcpSocket) -> JoinSet<()> {
        let listener = bound(port.local_addr().unwrap()).listen(128).unwrap();
        JoinSet::from_iter([serve(number, listener, self.calls.clone())])
    }

    async fn expose(&mut self, number: usize, slots: u32) {
        let port = bound(([127, 0, 0, 1], 0).into());
        let task = self.listen(number, &port);
        let mut server = Server::from(format!("http://{}", port.local_addr().unwrap()));
        server.concurrency = Some(slots);
        let client = self.nodes[number].client().await;
        let mut states = client.stream(Expose::new("web", server)).await.unwrap();
        states.next().in_time().await.unwrap();
        self.servers.push((task, port));
        self.exposed.push(states);
        agree(&Vec::from_iter(self.nodes.iter().map(|node| node.mesh.clone()))).await;
    }

    fn pool(&self, at: usize, change: impl FnOnce(&mut PoolOptions)) -> Forwarder {
        let mut forwarder = forwarder(&self.nodes[at], None);
        change(forwarder.pool.insert(PoolOptions::default()));
        forwarder
    }

    async fn arrival(&mut self) -> Arrival {
        self.arrivals.recv().in_time().await.unwrap()
    }

    /// Makes a call, to which each server would answer with its status. Returns the one that did.
    async fn exchange(&mut self, url: &(String, String), statuses: [&str; 2]) -> usize {
        let client = call(url).await;
        let (number, mut socket) = self.arrival().await;
        write(&mut socket, &OK.replace("200", statuses[number])).await;
        assert!(rest(client).await.starts_with(&format!("HTTP/1.1 {}", statuses[number])));
        assert!(self.arrivals.is_empty());
        number
    }

    async fn until_load(&self, number: usize, holds: impl Fn(Load) -> bool) {
        eventually(|| async {
            let all = self.nodes[0].client().await.call(ListExposed::new()).await.unwrap();
            all.get(number).and_then(|server| server.load).is_some_and(&holds)
        })
        .await;
    }
}

async fn call((host, base): &(String, String)) -> TcpStream {
    send(host, &format!("POST {base}/"), "content-length: 0\r\n").await
}

#[tokio::test]
async fn all_slots_are_used_and_no_more_for_callers_at_two_nodes() {
    const SLOTS: [u32; 3] = [1, 2, 4];
    let mut site = Site::start(&SLOTS).await;
    let urls = [reach(site.pool(0, |_| ())).await, reach(site.pool(1, |_| ())).await];
    let (mut clients, mut open) = (Vec::new(), std::collections::VecDeque::new());
    for url in urls.iter().cycle().take(200) {
        clients.push(call(url).await);
    }
    for left in (1..=200).rev() {
        while open.len() < left.min(7) {
            open.push_back(site.arrival().await);
        }
        let count = |server| open.iter().filter(|(number, _)| *number == server).count() as u32;
        assert!((0..3).all(|server| count(server) <= SLOTS[server]) && site.arrivals.is_empty());
        write(&mut open.pop_front().unwrap().1, OK).await;
    }
    for client in clients {
        assert!(rest(client).await.starts_with("HTTP/1.1 200"));
    }
    site.until_load(2, |load| load.calls >= 4 && (load.open, load.failures) == (0, 0)).await;
}

#[tokio::test]
async fn a_subscription_holds_no_slot_and_the_stream_of_a_call_does() {
    const EVENTS: &str = "HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\n\r\n";
    let mut site = Site::start(&[2]).await;
    let (host, base) = &reach(site.pool(0, |_| ())).await;

    let mut open = Vec::new();
    for (start, body) in [
        ("POST a2a", r#"{"method":"SendStreamingMessage"}"#),
        ("GET mcp", ""),
        ("POST tasks/1:subscribe", ""),
        ("POST a2a", r#"{"jsonrpc":"2.0","id":1,"method":"SubscribeToTask","params":{}}"#),
        ("POST mcp", r#"{"method":"subscriptions/listen"}"#),
        ("POST v1/chat/completions", r#"{"messages":[],"method":"SubscribeToTask"}"#),
    ] {
        let start = start.replace(' ', &format!(" {base}/"));
        let mut client = send(host, &start, &format!("content-length: {}\r\n", body.len())).await;
        write(&mut client, body).await;

        // Each call arrives although all earlier ones are still open.
        let (_, mut server) = site.arrival().await;
        server.read_exact(&mut vec![0; body.len()]).in_time().await.unwrap();
        write(&mut server, EVENTS).await;
        client.read_u8().in_time().await.unwrap();
        open.push((client, server));
    }

    site.until_load(0, |load| (load.open, load.calls) == (2, 6)).await;
    drop(open);
    site.until_load(0, |load| load.open == 0).await;
}

#[tokio::test]
async fn a_server_that_refuses_gets_no_call_until_it_answers_again() {
    let mut site = Site::start(&[1, 1]).await;
    let url = reach(site.pool(0, |_| ())).await;
    site.servers[0].0.shutdown().await;
    let _first = call(&url).await;
    let (number, _held) = site.arrival().await;
    let second = call(&url).await;
    site.until_load(0, |load| load.down && load.calls == 0).await;

    site.servers[0].0 = site.listen(0, &site.servers[0].1);
    let (next, socket) = site.arrival().await;
    assert_eq!([number, next], [1, 0]);
    // A call that has reached a server goes to no other.
    drop(socket);
    assert!(rest(second).await.starts_with("HTTP/1.1 502") && site.arrivals.is_empty());
}

#[tokio::test]
async fn calls_wait_within_their_limits_and_also_without_a_pool() {
    let mut site = Site::start(&[1]).await;
    let plain = reach(forwarder(&site.nodes[0], None)).await;
    let _first = call(&plain).await;
    let (_, mut held) = site.arrival().await;
    site.until_load(0, |load| load.open == 1).await;
    let impatient = reach(site.pool(0, |pool| pool.wait_ms = 50)).await;
    let response = rest(call(&impatient).await).await;
    assert!(response.contains("nothing was sent"), "{response}");

    let short = reach(site.pool(0, |pool| pool.max_waiting = 1)).await;
    let mut clients = JoinSet::from_iter([rest(call(&short).await), rest(call(&short).await)]);
    let refused = clients.join_next().await.unwrap().unwrap();
    assert!(refused.starts_with("HTTP/1.1 503") && refused.contains("--max-waiting"), "{refused}");
    clients.spawn(rest(call(&plain).await));
    for _ in 0..2 {
        assert!(site.arrivals.is_empty());
        write(&mut held, OK).await;
        held = site.arrival().await.1;
    }
    write(&mut held, OK).await;
    assert!(clients.join_all().await.iter().all(|response| response.starts_with("HTTP/1.1 200")));
}

#[tokio::test]
async fn a_limited_member_is_in_a_pool_only_if_it_is_named() {
    let mut site = Site::start(&[1]).await;
    let rights = Rights::parse(&["call:web".into()], &[]).unwrap();
    let invitation = site.nodes[0].mesh.invite_limited(Grant::default(), rights).await.unwrap();
    let joined = on_loopback().name("eve").invitation(invitation).join().await.unwrap();
    site.nodes.push(Node::of(started(joined).await));
    site.expose(1, 1).await;
    let _first = call(&reach(site.pool(0, |_| ())).await).await;
    let (number, _held) = site.arrival().await;
    let unnamed = reach(site.pool(0, |pool| pool.wait_ms = 1_500)).await;
    assert!(rest(call(&unnamed).await).await.contains("nothing was sent"));
    let _second = call(&reach(site.pool(0, |pool| pool.with = vec!["eve".into()])).await).await;
    assert_eq!([number, site.arrival().await.0], [0, 1]);

    assert!(site.pool(0, |pool| pool.with = vec!["eva".into()]).probe().await.is_err());
    site.exposed.remove(0);
    eventually(|| async {
        let refusal = site.pool(0, |_| ()).probe().await.err();
        refusal.is_some_and(|it| it.kind() == Code::NotFound && it.help.contains("--with eve"))
    })
    .await;
}

#[tokio::test]
async fn more_agents_than_there_are_streams_call_one_pool() {
    let mut site = Site::start(&[1]).await;
    for number in 0..140 {
        let mut forwarder = site.pool(0, |_| ());
        forwarder.agent = Some(format!("a{number}"));
        let client = call(&reach(forwarder).await).await;
        write(&mut site.arrival().await.1, OK).await;
        assert!(rest(client).await.starts_with("HTTP/1.1 200"));
    }
}

#[tokio::test]
async fn a_failing_server_is_avoided_until_a_trial_succeeds_or_all_fail() {
    let mut site = Site::start(&[1, 8]).await;
    let url = reach(site.pool(0, |_| ())).await;
    // While the first server is busy, a call shows that the pool knows the second.
    let mut direct = forwarder(&site.nodes[0], None);
    direct.address = "web@ada".into();
    let direct = reach(direct).await;
    let client = call(&direct).await;
    let (_, mut held) = site.arrival().await;
    assert_eq!(site.exchange(&url, ["200", "200"]).await, 1);
    write(&mut held, OK).await;
    rest(client).await;

    for _ in 0..3 {
        site.exchange(&direct, ["404", "200"]).await;
    }
    site.until_load(0, |load| load.suspect.is_some_and(|it| it.status == Some(404))).await;
    for _ in 0..5 {
        assert_eq!(site.exchange(&url, ["404", "200"]).await, 1);
    }

    let recovery = async { while site.exchange(&url, ["200", "200"]).await != 0 {} };
    recovery.in_time().await;
    site.until_load(0, |load| load.suspect.is_none() && load.failures == 3).await;

    for _ in 0..12 {
        site.exchange(&url, ["500", "429"]).await;
    }
    site.until_load(1, |load| load.suspect.is_some()).await;

    // The nearer one does not keep the other from showing that it has recovered.
    let recovery = async { while site.exchange(&url, ["500", "200"]).await != 1 {} };
    recovery.in_time().await;
    site.until_load(1, |load| load.suspect.is_none()).await;
}

#[tokio::test]
async fn models_are_listed_while_all_slots_are_taken_and_calls_wait() {
    let mut site = Site::start(&[1]).await;
    let pool = reach(site.pool(0, |_| ())).await;
    let _clients = [call(&pool).await, call(&pool).await];
    let _held = site.arrival().await;
    for (host, base) in [pool, reach(forwarder(&site.nodes[0], None)).await] {
        for (method, path) in [("GET", "v1/models?a=b"), ("GET", "api/tags"), ("HEAD", "")] {
            let response = rest(send(&host, &format!("{method} {base}/{path}"), "").await).await;
            assert!(response.contains(" 404 ") && !response.contains("knhk-mesh-error"));
        }
    }
    site.until_load(0, |load| (load.open, load.calls, load.failures) == (1, 7, 0)).await;
}

#[tokio::test]
async fn a_pool_with_wrong_options_or_without_a_server_is_refused() {
    let site = Site::start(&[1]).await;
    let named = |address: &str| {
        let mut pool = site.pool(0, |_| ());
        pool.address = address.into();
        pool
    };

    for (pool, code, cause) in [
        (site.pool(0, |pool| pool.with = vec!["ada".into(); 33]), Code::Usage, "at most 32"),
        (site.pool(0, |pool| pool.max_waiting = 0), Code::Usage, "1 to 8,192 calls"),
        (site.pool(0, |pool| pool.wait_ms = 0), Code::Usage, "1 ms to 24 h"),
        (named("web@ada"), Code::Usage, "cannot include a node"),
        (named("other"), Code::NotFound, "no server is exposed as \"other\""),
    ] {
        let error = pool.probe().await.unwrap_err();
        assert!(error.kind() == code && error.message.contains(cause), "{error:?}");
    }
}

#[tokio::test]
async fn a_node_at_its_limit_of_pools_refuses_new_ones_until_unused_ones_have_ended() {
    let site = Site::start(&[1]).await;
    let probe = async |number: usize| {
        let mut pool = site.pool(0, |_| ());
        pool.agent = Some(format!("a{number}"));
        pool.probe().await
    };
    for number in 0..256 {
        probe(number).await.unwrap();
    }

    let refused = probe(256).await.unwrap_err();
    assert!(refused.kind() == Code::Busy && refused.message.contains("256 pools"), "{refused:?}");
    probe(255).await.unwrap();

    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(61)).await;
    tokio::time::resume();
    eventually(|| async { probe(256).await.is_ok() }).await;
}

#[tokio::test]
async fn a_call_that_has_waited_in_vain_names_the_servers_that_are_down() {
    let mut site = Site::start(&[1]).await;
    site.servers[0].0.shutdown().await;
    let url = reach(site.pool(0, |pool| pool.wait_ms = 50)).await;

    // The first calls may end before the pool has heard from the node of the server.
    within(TIMEOUT, async || match rest(call(&url).await).await {
        response if response.contains("no server answers: web@ada is down") => Ok(()),
        response => Err(response),
    })
    .await;
}

#[tokio::test]
async fn a_suspicion_tells_failed_statuses_from_streams_that_begin_with_an_error() {
    let stream = "HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\n\r\nerror: no memory\n\n";
    for (response, cause) in [
        (&*OK.replace("200", "500"), "its calls fail with the status 500"),
        (stream, "its calls get an incomplete answer, or a stream with an error"),
    ] {
        let mut site = Site::start(&[1]).await;
        let url = reach(forwarder(&site.nodes[0], None)).await;
        for _ in 0..3 {
            let client = call(&url).await;
            write(&mut site.arrival().await.1, response).await;
            rest(client).await;
        }

        site.until_load(0, |load| load.suspect.is_some_and(|it| it.to_string() == cause)).await;
    }
}

#[tokio::test]
async fn a_call_without_a_pool_waits_a_minute_for_a_slot() {
    let mut site = Site::start(&[1]).await;
    let url = reach(forwarder(&site.nodes[0], None)).await;
    let _first = call(&url).await;
    let _held = site.arrival().await;

    limit_jumps();
    tokio::time::pause();
    let response = rest(call(&url).await).await;
    assert!(response.starts_with("HTTP/1.1 503"), "{response}");
    assert!(response.contains("had no free slot for 60s"), "{response}");
    assert!(site.arrivals.is_empty());
}
