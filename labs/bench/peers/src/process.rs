//! What this process uses: CPU time, memory, and bytes on the loopback interface.

use std::fs;
use std::net::UdpSocket;
use std::process::Command;

/// Moves the process into a network of its own, so that no other program's bytes are counted. Only
/// root may do that; the bytes of others are counted otherwise. To be called before there are
/// threads.
pub fn isolate() {
    // SAFETY: the process has no other thread and has opened no socket.
    let moved = unsafe { rustix::thread::unshare_unsafe(rustix::thread::UnshareFlags::NEWNET) };
    if moved.is_ok() {
        let up = Command::new("ip").args(["link", "set", "lo", "up"]).status();
        assert!(up.is_ok_and(|status| status.success()), "ip link set lo up");
    }
    UdpSocket::bind("127.0.0.1:0").expect("a loopback interface");
}

/// User and system time of all threads in seconds.
pub fn cpu() -> f64 {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
    time.tv_sec as f64 + time.tv_nsec as f64 / 1e9
}

/// Bytes that the loopback interface has sent, with all headers.
pub fn bytes() -> u64 {
    let devices = fs::read_to_string("/proc/thread-self/net/dev").unwrap_or_default();
    let loopback = devices.lines().find_map(|line| line.trim().strip_prefix("lo:"));
    let sent = loopback.and_then(|fields| fields.split_whitespace().nth(8));
    sent.and_then(|sent| sent.parse().ok()).unwrap_or(0)
}

/// The most memory that the process has had, in MiB.
pub fn memory() -> f64 {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    let kib = peak.and_then(|peak| peak.split_whitespace().next()?.parse::<f64>().ok());
    kib.unwrap_or(0.0) / 1_024.0
}
