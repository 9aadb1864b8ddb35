//! Floods of every kind: what the victim computes and answers, compared with the budgets of
//! docs/internals/threats.md.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use quinn::Connection;
use tokio::net::UdpSocket;
use tokio::time::{sleep, timeout};

use super::process::{Report, Victim};
use super::tls::{self, Fault};
use super::wire::{self, Author};

/// What one flood cost the victim.
pub(crate) struct Cost {
    pub(crate) name: &'static str,
    /// Messages or handshakes that were sent, a second.
    pub(crate) offered: f64,
    /// What the victim did, in the unit of the budget.
    pub(crate) counted: u64,
    /// The most that it may do in that time, bursts included.
    pub(crate) budget: u64,
    pub(crate) unit: &'static str,
    /// Seconds of CPU for a second of attack.
    pub(crate) cpu: f64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Load {
    Garbage,
    FirstPackets,
    FirstPacketsOfMany,
    Handshakes,
    HandshakesOfMany,
    Frames,
    FramesBothLanes,
    BigFrames,
    SameFrame,
    BadSignatures,
    Digests,
    Wants,
    Sessions,
    Recover,
    ForgedDenials,
    DenialsAgain,
}

/// Messages, datagrams or handshakes that are sent each second.
const RATE: u32 = 5_000;

impl Load {
    pub(crate) const ALL: [Load; 16] = [
        Load::Garbage,
        Load::FirstPackets,
        Load::FirstPacketsOfMany,
        Load::Handshakes,
        Load::HandshakesOfMany,
        Load::Frames,
        Load::FramesBothLanes,
        Load::BigFrames,
        Load::SameFrame,
        Load::BadSignatures,
        Load::Digests,
        Load::Wants,
        Load::Sessions,
        Load::Recover,
        Load::ForgedDenials,
        Load::DenialsAgain,
    ];

    const fn name(self) -> &'static str {
        match self {
            Load::Garbage => "datagrams of random bytes",
            Load::FirstPackets => "first packets of handshakes",
            Load::FirstPacketsOfMany => "the same from 128 addresses",
            Load::Handshakes => "whole handshakes of strangers",
            Load::HandshakesOfMany => "the same from 128 addresses",
            Load::Frames => "new frames of one record, pushed",
            Load::FramesBothLanes => "the same, pushed and as repair",
            Load::BigFrames => "new frames of 15 KiB",
            Load::SameFrame => "one frame again and again",
            Load::BadSignatures => "frames with wrong signatures",
            Load::Digests => "digests of states that nobody has",
            Load::Wants => "want, of frames that there are",
            Load::Sessions => "sessions that ask for everything, without end",
            Load::Recover => "\"send me my records\"",
            Load::ForgedDenials => "denials that nobody signed",
            Load::DenialsAgain => "denials that it holds",
        }
    }

    pub(crate) async fn run(self, secret: [u8; 32], length: Duration) -> Cost {
        let (records, denied) = if self == Load::DenialsAgain { (0, 2_000) } else { (1_000, 0) };
        let mut victim = Victim::start(records, denied);
        sleep(Duration::from_millis(500)).await;
        let before = victim.report();
        let cpu = victim.cpu();
        let start = Instant::now();
        let (offered, got) = match self {
            Load::Garbage | Load::FirstPackets | Load::FirstPacketsOfMany => {
                (self.datagrams(victim.addr, length).await, 0)
            }
            Load::Handshakes => (storm(victim.addr, false, length).await, 0),
            Load::HandshakesOfMany => (storm(victim.addr, true, length).await, 0),
            _ => self.flood(victim.addr, secret, length).await,
        };
        let seconds = start.elapsed().as_secs_f64();
        let cpu = (victim.cpu() - cpu).as_secs_f64() / seconds;
        sleep(Duration::from_millis(500)).await;
        let after = victim.report();
        let (counted, budget, unit) = self.verdict(&before, &after, got, seconds);
        let is_checked = matches!(
            self,
            Load::Frames | Load::FramesBothLanes | Load::BigFrames | Load::BadSignatures
        );
        assert!(!is_checked || counted > 0, "{}: no frame was checked: {after:?}", self.name());
        let offered = offered as f64 / seconds;
        Cost { name: self.name(), offered, counted, budget, unit, cpu }
    }

    /// What was counted, its budget, and the unit of both.
    fn verdict(
        self,
        before: &Report,
        after: &Report,
        got: u64,
        s: f64,
    ) -> (u64, u64, &'static str) {
        let grew = |names: &[&str]| names.iter().map(|name| after[*name] - before[*name]).sum();
        let checks = grew(&["merged", "stale", "signature"]);
        match self {
            // The gate does not tell the addresses of loopback apart. It allows 25 handshakes of
            // unproved and 100 of proved addresses a second, with a burst of two seconds.
            Load::Garbage
            | Load::FirstPackets
            | Load::FirstPacketsOfMany
            | Load::Handshakes
            | Load::HandshakesOfMany => {
                (grew(&["handshakes", "timed_out"]), (125.0 * (s + 2.0)) as u64, "handshakes")
            }
            // What is merged is counted by records. With its bytes, such a frame costs 1.7 tokens.
            Load::BigFrames => (checks / 16, (650.0 * (s + 8.0)) as u64, "signatures"),
            Load::Frames
            | Load::FramesBothLanes
            | Load::SameFrame
            | Load::BadSignatures
            | Load::ForgedDenials
            | Load::DenialsAgain => (checks, (1_000.0 * (s + 8.0)) as u64, "signatures"),
            Load::Wants | Load::Recover => {
                // A question of recovery is answered with 4 MiB at most, every five seconds.
                (got, (f64::from(4 << 20) * (s + 1.0)) as u64, "bytes")
            }
            Load::Digests => (got, (f64::from(4 << 20) * (s + 1.0)) as u64, "bytes"),
            // With the bulk discount, a token buys eight times the bytes.
            Load::Sessions => (got, (f64::from(32 << 20) * (s + 1.0)) as u64, "bytes"),
        }
    }

    /// Sends datagrams that belong to no connection. Returns how many.
    async fn datagrams(self, to: SocketAddr, length: Duration) -> u64 {
        let hosts = if self == Load::FirstPacketsOfMany { 128 } else { 1 };
        let mut sockets = Vec::new();
        for host in 0..hosts {
            let from = SocketAddr::from(([127, 0, host, 1], 0));
            sockets.push(UdpSocket::bind(from).await.unwrap());
        }
        let config = tls::quic(tls::config(wire::noise(), Fault::Nothing));
        let mut endpoint = quinn_proto::Endpoint::new(Arc::default(), None, false, None);
        let mut first_packet = || {
            let now = Instant::now();
            let made = endpoint.connect(now, config.clone(), to, "node");
            let (handle, mut connection) = made.unwrap();
            let mut packet = Vec::new();
            let size = connection.poll_transmit(now, 1, &mut packet).unwrap().size;
            packet.truncate(size);
            endpoint.handle_event(handle, quinn_proto::EndpointEvent::drained());
            packet
        };
        let start = Instant::now();
        let mut sent = 0;
        while start.elapsed() < length {
            if sent >= (start.elapsed().as_secs_f64() * f64::from(RATE)) as u64 {
                sleep(Duration::from_millis(1)).await;
                continue;
            }
            let garbage = self == Load::Garbage;
            let packet = if garbage { wire::noise::<1_200>().to_vec() } else { first_packet() };
            let _ = sockets[sent as usize % sockets.len()].send_to(&packet, to).await;
            sent += 1;
        }
        sent
    }

    /// Sends messages on one link, and on a new one when that ends. Returns how many it sent, and
    /// how many bytes came back.
    async fn flood(self, to: SocketAddr, secret: [u8; 32], length: Duration) -> (u64, u64) {
        let endpoint = tls::endpoint([127, 0, 0, 1]);
        let heard = Arc::new(Heard::default());
        let end = Instant::now() + length;
        let mut author = Author::new(secret);
        let now = wire::now_ms() << 16;
        let first = author.frame(now, &[wire::record(16, now, b"k", b"v")]);
        let mut offered = 0;
        while Instant::now() < end {
            let Ok(Ok(link)) = timeout(length, tls::link(&endpoint, to, secret)).await else {
                sleep(Duration::from_millis(100)).await;
                continue;
            };
            let reader = tokio::spawn(hear(link.clone(), Arc::clone(&heard)));
            if matches!(self, Load::Wants | Load::DenialsAgain) {
                // A session tells which frames and denials there are.
                let _ = tls::stream(&link, &wire::batch(wire::CONTROL, &[wire::empty_opening(1)]))
                    .await;
                sleep(Duration::from_millis(300)).await;
            }
            let start = Instant::now();
            let mut sent = 0;
            while Instant::now() < end && link.close_reason().is_none() {
                let due = (start.elapsed().as_secs_f64() * f64::from(RATE)) as u64;
                if sent >= due {
                    sleep(Duration::from_millis(2)).await;
                    continue;
                }
                let batch = self.batch(&mut author, &first, sent as u32, &heard);
                let written = timeout(Duration::from_secs(1), tls::stream(&link, &batch)).await;
                if !matches!(written, Ok(Ok(()))) {
                    break;
                }
                sent += 10;
            }
            offered += sent;
            if Instant::now() >= end {
                sleep(Duration::from_millis(500)).await;
            }
            reader.abort();
        }
        (offered, heard.bytes.load(Relaxed))
    }

    /// The next ten messages; `first` is a frame that the author made before.
    fn batch(self, author: &mut Author, first: &[u8], number: u32, heard: &Heard) -> Vec<u8> {
        let known = heard.references.lock().unwrap().clone();
        let denial = heard.denial.lock().unwrap().clone();
        let now = wire::now_ms() << 16;
        let record = |slot, length| wire::record(slot, now, b"k", &vec![0; length]);
        let mut frame = |n: u32| author.frame(now, &[record(16 + n as u16, 1)]);
        let (lane, message): (u8, &mut dyn FnMut(u32) -> Vec<u8>) = match self {
            Load::Frames => (wire::DELTA, &mut frame),
            Load::FramesBothLanes if number.is_multiple_of(20) => (wire::BULK, &mut frame),
            Load::FramesBothLanes => (wire::DELTA, &mut frame),
            Load::BigFrames => (wire::DELTA, &mut |_| {
                author.frame(now, &(16..32).map(|slot| record(slot, 900)).collect::<Vec<_>>())
            }),
            Load::SameFrame => (wire::DELTA, &mut |_| first.to_vec()),
            Load::BadSignatures => (wire::DELTA, &mut |n| {
                let mut frame = frame(n);
                frame[160] ^= 1;
                frame
            }),
            Load::Digests => {
                (wire::CONTROL, &mut |_| wire::digest(wire::noise(), 9, wire::now_ms()))
            }
            Load::Wants => (wire::CONTROL, &mut |_| wire::listed(wire::WANT, &known)),
            Load::Sessions => (wire::CONTROL, &mut |n| wire::empty_opening(number + n)),
            Load::ForgedDenials => (wire::BULK, &mut |_| wire::forged_denial()),
            Load::DenialsAgain => (wire::BULK, &mut |_| denial.clone()),
            _ => (wire::CONTROL, &mut |_| vec![wire::RECOVER, 0, 0, 0]),
        };
        wire::batch(lane, &(0..10).map(message).collect::<Vec<_>>())
    }
}

/// What came back.
#[derive(Default)]
struct Heard {
    bytes: AtomicU64,
    /// Of frames that there are, as many as a message may name.
    references: Mutex<Vec<[u8; 56]>>,
    /// The last denial, as a message.
    denial: Mutex<Vec<u8>>,
}

async fn hear(link: Connection, heard: Arc<Heard>) {
    while let Ok(mut stream) = link.accept_uni().await {
        let heard = Arc::clone(&heard);
        tokio::spawn(async move {
            let Ok(batch) = stream.read_to_end(1 << 20).await else { return };
            heard.bytes.fetch_add(batch.len() as u64, Relaxed);
            let messages = wire::messages_in(&batch);
            let mut known = heard.references.lock().unwrap();
            let room = 256 - known.len();
            known.extend(messages.iter().filter_map(|message| wire::signed(message)).take(room));
            if let Some(denial) = messages.iter().find(|message| message[0] == wire::DENIAL) {
                heard.denial.lock().unwrap().clone_from(denial);
            }
        });
    }
}

/// Whole handshakes of keys that are not admitted, 128 abreast; how many were begun.
async fn storm(to: SocketAddr, many: bool, length: Duration) -> u64 {
    let begun = Arc::new(AtomicU64::new(0));
    let start = Instant::now();
    let end = start + length;
    let tasks: Vec<_> = (0..128u32)
        .map(|task| {
            let begun = Arc::clone(&begun);
            tokio::spawn(async move {
                let last = if many { task as u8 } else { 0 };
                let endpoint = tls::endpoint([127, 0, last, 1]);
                let config = tls::config(wire::noise(), Fault::Nothing);
                while Instant::now() < end {
                    let due = (start.elapsed().as_secs_f64() * f64::from(RATE)) as u64;
                    if begun.load(Relaxed) >= due {
                        sleep(Duration::from_millis(1)).await;
                        continue;
                    }
                    begun.fetch_add(1, Relaxed);
                    let dial = tls::handshake(&endpoint, to, config.clone());
                    if let Ok(Ok(connection)) = timeout(Duration::from_secs(1), dial).await {
                        // The refusal comes after this end believes that it is done.
                        let _ = timeout(Duration::from_secs(1), connection.closed()).await;
                    }
                }
            })
        })
        .collect();
    for task in tasks {
        task.await.unwrap();
    }
    begun.load(Relaxed)
}
