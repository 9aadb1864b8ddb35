//! The faults, operations and answers of a run in their order, and a hash over them.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::Write;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use knhk_mesh_machine::{Machine, now};

static HASH: AtomicU64 = AtomicU64::new(0);

/// Adds a line, with the arguments of `format!`.
macro_rules! note {
    ($($argument:tt)*) => { $crate::timeline::add(&format!($($argument)*)) };
}
pub(crate) use note;

pub(crate) fn add(text: &str) {
    include_in_hash(&(now(), text));
    print(text);
}

pub(crate) fn include_in_hash(value: &impl Hash) {
    let mut hasher = DefaultHasher::new();
    (hash(), value).hash(&mut hasher);
    HASH.store(hasher.finish(), Relaxed);
}

pub(crate) fn hash() -> u64 {
    HASH.load(Relaxed)
}

/// Prints a line that is no part of the hash. Faults and the operator have `**` in place of a node.
pub(crate) fn print(text: &str) {
    let source = Machine::current().map_or("**".into(), |machine| format!("n{}", machine.number()));
    print_raw(&format!("{:8.3} {source:3} {}", now().as_secs_f64(), text.replace('\n', " ")));
}

pub(crate) fn print_raw(line: &str) {
    if writeln!(std::io::stdout(), "{line}").is_err() {
        // The search has ended.
        std::process::exit(1);
    }
}
