//! The two ends of the Unix socket: its stream, and its path.

use std::os::unix::net;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;

use super::short_path::ShortPath;
use super::unix_socket::UnixSocket;

#[tokio::test]
async fn a_read_goes_on_while_a_write_waits_for_a_full_buffer() {
    let (ours, mut theirs) = UnixStream::pair().unwrap();
    let (mut reader, mut writer) = tokio::io::split(UnixSocket::new(ours).unwrap());
    let long = Vec::from_iter((0..4_000_000_u32).map(|at| (at % 251) as u8));
    let (tell, told) = tokio::sync::oneshot::channel();
    let peer = tokio::spawn(async move {
        let mut received = vec![theirs.read_u8().await.unwrap()];
        theirs.write_u8(7).await.unwrap();
        assert_eq!(told.await, Ok(7));
        theirs.read_to_end(&mut received).await.unwrap();
        received
    });
    let reading = async { tell.send(reader.read_u8().await.unwrap()).unwrap() };
    let both = async { tokio::join!(biased; reading, writer.write_all(&long)).1.unwrap() };
    tokio::time::timeout(std::time::Duration::from_secs(60), both).await.unwrap();
    writer.shutdown().await.unwrap();
    assert!(peer.await.unwrap() == long);
    assert_eq!(reader.read(&mut [0]).await.unwrap(), 0);
}

#[test]
fn without_proc_a_link_leads_to_a_deep_socket_and_leaves_nothing_behind() {
    let top = tempfile::tempdir().unwrap();
    let (folder, name) = (top.path().join("d".repeat(200)), "s".repeat(78));
    std::fs::create_dir(&folder).unwrap();
    let short = || ShortPath::through_link(&folder, name.as_ref()).unwrap();
    let _listener = net::UnixListener::bind(short()).unwrap();
    let path = short();
    net::UnixStream::connect(&path).unwrap();
    let private = path.as_ref().ancestors().nth(2).unwrap().to_owned();
    drop(path);
    assert!(!private.exists() && folder.join(&name).exists());
}
