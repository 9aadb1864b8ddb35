//! As much of S3 as small backups need, on loopback. It has the bucket `safe`.

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard};

type Objects = BTreeMap<String, Vec<u8>>;
/// Gets the request line and the headers, and returns the status and the code of a refusal.
type Rule = Box<dyn FnMut(&str) -> Option<(u16, &'static str)> + Send>;

pub(super) struct Storage {
    pub(super) address: SocketAddr,
    objects: Arc<Mutex<Objects>>,
    rule: Arc<Mutex<Rule>>,
}

impl Storage {
    pub(super) fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let rule: Rule = Box::new(|_| None);
        let storage = Storage { address, objects: Arc::default(), rule: Arc::new(rule.into()) };
        let (objects, rule) = (Arc::clone(&storage.objects), Arc::clone(&storage.rule));
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                // A node that stops breaks its request off.
                let _ = serve(&stream, &objects, &rule);
            }
        });
        storage
    }

    pub(super) fn refuse(
        &self,
        rule: impl FnMut(&str) -> Option<(u16, &'static str)> + Send + 'static,
    ) {
        *self.rule.lock().unwrap() = Box::new(rule);
    }

    pub(super) fn objects(&self) -> MutexGuard<'_, Objects> {
        self.objects.lock().unwrap()
    }
}

fn serve(mut stream: &TcpStream, objects: &Mutex<Objects>, rule: &Mutex<Rule>) -> io::Result<()> {
    let mut reader = BufReader::new(stream);
    let lines = reader.by_ref().lines().map_while(Result::ok);
    let head = Vec::from_iter(lines.take_while(|line| !line.is_empty()));
    let header = |name: &str| head.iter().find_map(|line| line.strip_prefix(name));
    let mut body = vec![0; header("content-length: ").map_or(0, |it| it.parse().unwrap())];
    reader.read_exact(&mut body)?;
    let words = Vec::from_iter(head.iter().take(1).flat_map(|line| line.split(' ')));
    let [method, target, _] = words[..] else { return Ok(()) };
    let error = |status, code| (status, format!("<Error><Code>{code}</Code></Error>").into_bytes());
    let refusal = (*rule.lock().unwrap())(&head.join("\n"));
    let mut objects = objects.lock().unwrap();
    let (key, mut more) = (target.trim_start_matches("/safe/"), String::new());
    let (status, body) = match (method, objects.get(key)) {
        _ if !header("authorization: ").is_some_and(|it| it.contains("Credential=known/")) => {
            error(403, "InvalidAccessKeyId")
        }
        _ if refusal.is_some() => refusal.map(|(status, code)| error(status, code)).unwrap(),
        ("POST", _) => error(400, "NotImplemented"),
        _ if !target.starts_with("/safe") => error(404, "NoSuchBucket"),
        ("GET", _) if target.contains("list-type=2") => (200, list(&objects, target).into_bytes()),
        ("PUT", _) => {
            objects.insert(key.into(), body);
            (200, Vec::new())
        }
        ("DELETE", _) => {
            objects.remove(key);
            (200, Vec::new())
        }
        (_, None) => error(404, "NoSuchKey"),
        (_, Some(bytes)) => match header("range: bytes=").and_then(|it| it.split_once('-')) {
            Some((first, last)) => {
                more = format!("content-range: bytes {first}-{last}/{}\r\n", bytes.len());
                (206, bytes[first.parse::<usize>().unwrap()..=last.parse().unwrap()].to_vec())
            }
            None => (200, bytes.clone()),
        },
    };
    let head = format!("HTTP/1.1 {status} -\r\nconnection: close\r\netag: \"1\"\r\n{more}");
    stream.write_all(format!("{head}content-length: {}\r\n\r\n", body.len()).as_bytes())?;
    stream.write_all(if method == "HEAD" { &[] } else { &body })
}

fn list(objects: &Objects, target: &str) -> String {
    let prefix = target.split(['?', '&']).find_map(|pair| pair.strip_prefix("prefix="));
    let prefix = prefix.unwrap_or_default().replace("%2F", "/");
    let rows = objects.iter().filter(|(key, _)| key.starts_with(&prefix)).map(|(key, bytes)| {
        let time = "<LastModified>2026-01-01T00:00:00Z</LastModified>";
        format!("<Contents><Key>{key}</Key><Size>{}</Size>{time}</Contents>", bytes.len())
    });
    format!("<ListBucketResult>{}</ListBucketResult>", String::from_iter(rows))
}
