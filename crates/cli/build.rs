//! Turns on identical code folding for a release build without debug information, if the linker has
//! it. LLD and mold do; GNU ld and Apple's linker refuse the flag.

use std::env;
use std::process::{Command, Stdio};

const FOLD: &str = "-Wl,--icf=all";

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    let is = |name, value| env::var(name).is_ok_and(|it| it == value);
    if is("PROFILE", "release") && is("DEBUG", "false") && links_with(FOLD).is_some() {
        println!("cargo::rustc-link-arg-bins={FOLD}");
    }
}

/// Links an empty program with `flag`, and with the target, linker and flags of this build.
fn links_with(flag: &str) -> Option<()> {
    let folder = env::var_os("OUT_DIR")?;
    let source = std::path::Path::new(&folder).join("probe.rs");
    std::fs::write(&source, "fn main() {}").ok()?;
    let flags = env::var("CARGO_ENCODED_RUSTFLAGS").unwrap_or_default();
    let status = Command::new(env::var_os("RUSTC")?)
        .arg(source)
        .arg("--out-dir")
        .arg(folder)
        .args(["--target", &env::var("TARGET").ok()?])
        .args(env::var("RUSTC_LINKER").map(|linker| format!("-Clinker={linker}")))
        .args(flags.split('\x1f').filter(|flag| !flag.is_empty()))
        .arg(format!("-Clink-arg={flag}"))
        .stderr(Stdio::null())
        .status();
    status.ok()?.success().then_some(())
}
