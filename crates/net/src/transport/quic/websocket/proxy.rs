//! The client for an HTTP proxy, which opens a TCP tunnel on `CONNECT`.

use std::fmt;
use std::net::IpAddr;

use data_encoding::BASE64;
use percent_encoding::percent_decode_str;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout_at};

use crate::host::Host;
use crate::transport::dial_causes::{PROXY_IS_NOT_HTTP, PROXY_UNREACHABLE, PROXY_WANTS_PASSWORD};

/// The size limit of the response to `CONNECT`.
const MAX_ANSWER: usize = 8 << 10;
const HTTP_PORT: u16 = 80;
pub(super) const HTTPS_PORT: u16 = 443;

/// An HTTP proxy through which a node reaches members if neither UDP nor TCP does. Its password is
/// shown neither by [`fmt::Display`] nor by [`fmt::Debug`].
///
/// ```
/// # use knhk_mesh_net::transport as knhk_mesh;
/// use knhk_mesh::Proxy;
/// let proxy = Proxy::new("http://ada:secret@proxy.example.org:3128", "10.0.0.0/8").unwrap();
/// assert_eq!(proxy.to_string(), "proxy.example.org:3128");
/// ```
#[derive(Clone, PartialEq, Eq)]
pub struct Proxy {
    host: Host,
    /// `user:password` in Base64.
    credentials: Option<String>,
    /// The networks for which it is not used, each with the length of its prefix.
    exceptions: Vec<(IpAddr, u32)>,
}

/// The text is not the URL of a [`Proxy`]. The error does not repeat it, because of its password.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "the proxy is not http://[USER:PASSWORD@]HOST[:PORT]; https:// and SOCKS are not supported"
)]
#[non_exhaustive]
pub struct NotAProxy;

/// Why a proxy opened no tunnel.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Refusal {
    /// The connection to the proxy failed.
    #[error("{PROXY_UNREACHABLE}{0})")]
    Unreachable(String),
    /// Status 407, or 401 as from Tinyproxy.
    #[error("{PROXY_WANTS_PASSWORD} (401 or 407): write http://USER:PASSWORD@HOST:PORT")]
    Password,
    /// Status 403.
    #[error("forbids the connection (403)")]
    Forbidden,
    /// Another error status.
    #[error("did not get through ({0})")]
    Status(u16),
    /// The proxy did not respond in time.
    #[error("did not get through in time")]
    Silent,
    /// The response is not HTTP.
    #[error("{PROXY_IS_NOT_HTTP}")]
    NoHttp,
}

impl Refusal {
    /// Whether it blocks every member. The other errors are normal for an address that the proxy
    /// cannot reach.
    pub(super) const fn affects_all_members(&self) -> bool {
        matches!(self, Refusal::Unreachable(_) | Refusal::Password)
    }

    /// What to do if the proxy has refused a tunnel to `target`, as further sentences.
    pub(super) fn advice(&self, target: &Host) -> String {
        if *self != Refusal::Forbidden {
            return String::new();
        }
        let mut advice = format!(". Have it allow {target}");
        if target.port() != Some(HTTPS_PORT) {
            advice += ". If it allows only port 443, start a member with `--tcp-port 443`";
        }
        if target.ip().is_some() {
            advice += ". If it allows only names, give the name of a member with `--via`";
        }
        advice
    }
}

impl Proxy {
    /// The proxy at `url`. `no_proxy` lists, with commas, the addresses and networks for which it
    /// is not used, or is `*`. Names there have no effect: a direct connection is tried first.
    ///
    /// # Errors
    /// `url` is not `http://[USER:PASSWORD@]HOST[:PORT]`, in which the scheme may be left out.
    pub fn new(url: &str, no_proxy: &str) -> Result<Proxy, NotAProxy> {
        let rest = match url.trim().split_once("://") {
            Some((scheme, rest)) if scheme.eq_ignore_ascii_case("http") => rest,
            Some(_) => return Err(NotAProxy),
            None => url.trim(),
        };
        let (user, host) = rest.rsplit_once('@').map_or((None, rest), |(a, b)| (Some(a), b));
        let host: Host = host.trim_end_matches('/').parse().map_err(|_| NotAProxy)?;
        let credentials = user.map(|user| {
            let mut plain: Vec<u8> = percent_decode_str(user).collect();
            plain.extend((!user.contains(':')).then_some(b':'));
            BASE64.encode(&plain)
        });
        let exceptions = no_proxy.split([',', ' ']).flat_map(networks).collect();
        Ok(Proxy { host: host.or_port(HTTP_PORT), credentials, exceptions })
    }

    /// The proxy that `https_proxy` or `HTTPS_PROXY` names, with the exceptions in `no_proxy` or
    /// `NO_PROXY`.
    ///
    /// # Errors
    /// Fails like [`Proxy::new`].
    pub fn from_environment() -> Result<Option<Proxy>, NotAProxy> {
        let read = |names: [&str; 2]| {
            names.iter().find_map(|name| std::env::var(name).ok().filter(|text| !text.is_empty()))
        };
        let no_proxy = read(["no_proxy", "NO_PROXY"]).unwrap_or_default();
        read(["https_proxy", "HTTPS_PROXY"]).map(|url| Proxy::new(&url, &no_proxy)).transpose()
    }

    /// Whether connections to `ip` may use the proxy. Loopback never does, since it would mean the
    /// proxy's own machine.
    pub(super) fn serves(&self, ip: IpAddr) -> bool {
        let contains = |(network, length): &(IpAddr, u32)| match (network, ip) {
            (IpAddr::V4(a), IpAddr::V4(b)) => {
                (a.to_bits() ^ b.to_bits()).leading_zeros() >= *length
            }
            (IpAddr::V6(a), IpAddr::V6(b)) => {
                (a.to_bits() ^ b.to_bits()).leading_zeros() >= *length
            }
            _ => false,
        };
        !ip.is_loopback() && !self.exceptions.iter().any(contains)
    }

    /// Opens a tunnel to `target`.
    pub(super) async fn connect(
        &self,
        target: &Host,
        deadline: Instant,
    ) -> Result<TcpStream, Refusal> {
        let unreachable = |error: std::io::Error| Refusal::Unreachable(error.to_string());
        let connecting = async {
            let found = self.host.look_up().await.map_err(Refusal::Unreachable)?;
            TcpStream::connect(&found[..]).await.map_err(unreachable)
        };
        let connected = timeout_at(deadline, connecting).await;
        let mut stream =
            connected.map_err(|_| Refusal::Unreachable("no answer in time".into()))??;
        let mut request = format!("CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n");
        if let Some(credentials) = &self.credentials {
            request.push_str(&format!("Proxy-Authorization: Basic {credentials}\r\n"));
        }
        let asking = async {
            stream.write_all(format!("{request}\r\n").as_bytes()).await.map_err(unreachable)?;
            read_answer(&mut stream).await
        };
        timeout_at(deadline, asking).await.unwrap_or(Err(Refusal::Silent)).map(|()| stream)
    }
}

/// The networks that one item of `NO_PROXY` stands for.
fn networks(item: &str) -> Vec<(IpAddr, u32)> {
    if item == "*" {
        return vec![([0_u8; 4].into(), 0), ([0_u8; 16].into(), 0)];
    }
    let network = match item.split_once('/') {
        Some((ip, length)) => ip.parse().ok().zip(length.parse().ok()),
        None => {
            let ip = item.parse::<Host>().ok().and_then(|host| host.ip());
            ip.map(|ip| (ip, if ip.is_ipv4() { 32 } else { 128 }))
        }
    };
    network.into_iter().collect()
}

/// Reads the response head. The target sends nothing before our TLS hello, so none of its bytes can
/// be consumed here.
async fn read_answer(stream: &mut (impl AsyncRead + Unpin)) -> Result<(), Refusal> {
    let mut head = vec![0; MAX_ANSWER];
    let mut length = 0;
    loop {
        match stream.read(&mut head[length..]).await {
            Ok(0) | Err(_) => return Err(Refusal::NoHttp),
            Ok(read) => length += read,
        }
        if let Some(verdict) = verdict(&head[..length]) {
            return verdict;
        }
    }
}

/// Parses the response head so far; `None` if more bytes are needed.
pub fn verdict(head: &[u8]) -> Option<Result<(), Refusal>> {
    let mut headers = [httparse::EMPTY_HEADER; 64];
    let mut answer = httparse::Response::new(&mut headers);
    Some(match (answer.parse(head), answer.code) {
        (Ok(httparse::Status::Partial), _) if head.len() < MAX_ANSWER => return None,
        (Ok(httparse::Status::Complete(_)), Some(200..=299)) => Ok(()),
        (_, Some(401 | 407)) => Err(Refusal::Password),
        (_, Some(403)) => Err(Refusal::Forbidden),
        (_, Some(code @ 300..)) => Err(Refusal::Status(code)),
        _ => Err(Refusal::NoHttp),
    })
}

impl fmt::Display for Proxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.host.fmt(f)
    }
}

impl fmt::Debug for Proxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Proxy({self})")
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[test]
    fn urls_are_read_as_other_programs_do_and_their_passwords_are_never_shown() {
        for (url, shown) in [
            ("http://proxy:3128/", "proxy:3128"),
            ("proxy", "proxy:80"),
            ("HTTP://ada:p@ss@[2001:db8::1]:8", "[2001:db8::1]:8"),
        ] {
            assert_eq!(format!("{:?}", Proxy::new(url, "").unwrap()), format!("Proxy({shown})"));
        }
        for url in ["", "https://proxy", "socks5://proxy:1080", "http://proxy:x", "http://a/b"] {
            assert_eq!(Proxy::new(url, ""), Err(NotAProxy), "{url}");
        }
    }

    #[test]
    fn loopback_and_the_exceptions_are_not_given_to_the_proxy() {
        let proxy =
            Proxy::new("proxy", "example.org, 10.0.0.0/8,192.0.2.1:9,fd00::/8,x/y").unwrap();
        let serves = |ip: &&str| proxy.serves(ip.parse().unwrap());
        assert!(!["127.0.0.1", "::1", "10.9.8.7", "192.0.2.1", "fd12::1"].iter().any(serves));
        assert!(["11.0.0.1", "192.0.2.2", "2001:db8::1"].iter().all(serves));
        assert!(!Proxy::new("proxy", "*").unwrap().serves([192, 0, 2, 2].into()));
    }

    #[tokio::test]
    async fn an_answer_is_read_in_pieces_and_up_to_a_limit() {
        let mut pieces = b"HTTP/1.1 200 Connection est".chain(&b"ablished\r\nVia: x\r\n\r\n"[..]);
        assert_eq!(read_answer(&mut pieces).await, Ok(()));
        let mut endless = b"HTTP/1.1 200 OK\r\nVia: ".chain(tokio::io::repeat(b'x'));
        assert_eq!(read_answer(&mut endless).await, Err(Refusal::NoHttp));
        for (mut answer, why) in [
            (&b"HTTP/1.0 407 Who\r\n\r\n<html>"[..], Refusal::Password),
            (b"HTTP/1.0 401 Unauthorized\r\n\r\n", Refusal::Password),
            (b"HTTP/1.1 403 No\r\n\r\n", Refusal::Forbidden),
            (b"HTTP/1.1 502 Bad\r\n\r\n", Refusal::Status(502)),
            (b"SSH-2.0\r\n", Refusal::NoHttp),
            (b"HTTP/1.1 200 OK\r\n", Refusal::NoHttp),
        ] {
            assert_eq!(read_answer(&mut answer).await, Err(why));
        }
    }

    #[tokio::test]
    async fn the_request_names_the_target_and_has_the_decoded_password() {
        for target in ["[2001:db8::1]:443", "vm.example.org:443"] {
            check_request(target).await;
        }
    }

    #[test]
    fn the_advice_after_403_fits_the_target() {
        for (target, port, name) in [("vm:443", false, false), ("192.0.2.1:9000", true, true)] {
            let advice = Refusal::Forbidden.advice(&target.parse().unwrap());
            assert!(advice.contains(target));
            assert_eq!((advice.contains("--tcp-port"), advice.contains("--via")), (port, name));
        }
    }

    async fn check_request(target: &str) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://ada:p%40ss@{}", listener.local_addr().unwrap());
        let proxy = Proxy::new(&url, "").unwrap();
        let wanted = format!(
            "CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n\
             Proxy-Authorization: Basic YWRhOnBAc3M=\r\n\r\n"
        );
        let answering = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut request = vec![0; wanted.len()];
            stream.read_exact(&mut request).await.unwrap();
            stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await.unwrap();
            String::from_utf8(request).unwrap()
        };
        let deadline = Instant::now() + std::time::Duration::from_secs(60);
        let target = target.parse().unwrap();
        let connecting = proxy.connect(&target, deadline);
        let (request, connected) = tokio::join!(timeout_at(deadline, answering), connecting);
        let request = request.unwrap();
        assert_eq!((request, connected.is_ok()), (wanted, true));
    }
}
