//! Says which backends check signatures and compute the state root. curve25519-dalek and chacha20
//! have those for AVX-512 only with compiler flags, which `cargo install --git` does not read from
//! the repository. Neither crate tells its choice, so this repeats their rules.

use super::Check;

const CRYPTOGRAPHY: &str = "cryptography";

/// What one algorithm can use.
#[derive(Clone, Copy)]
struct Avx512 {
    is_in_processor: bool,
    is_in_build: bool,
}

impl Avx512 {
    const fn runs(self) -> bool {
        self.is_in_processor && self.is_in_build
    }

    const fn is_missed(self) -> bool {
        self.is_in_processor && !self.is_in_build
    }
}

#[cfg(target_arch = "x86_64")]
pub(super) fn check() -> Check {
    use std::arch::is_x86_feature_detected as has;

    let is_target = cfg!(all(target_feature = "avx512ifma", target_feature = "avx512vl"));
    let signatures = Avx512 {
        is_in_processor: has!("avx512ifma") && has!("avx512vl"),
        is_in_build: cfg!(curve25519_dalek_backend = "avx512") || is_target,
    };
    let root = Avx512 {
        is_in_processor: has!("avx512f") && has!("avx512vl"),
        is_in_build: cfg!(chacha20_avx512),
    };
    describe(signatures, root, has!("avx2"))
}

#[cfg(not(target_arch = "x86_64"))]
pub(super) fn check() -> Check {
    let absent = Avx512 { is_in_processor: false, is_in_build: false };
    describe(absent, absent, false)
}

fn describe(signatures: Avx512, root: Avx512, has_avx2: bool) -> Check {
    let other = if has_avx2 { "AVX2" } else { "the default backend" };
    let detail = format!(
        "signatures use {}, and the state root uses {}",
        if signatures.runs() { "AVX-512 IFMA" } else { other },
        if root.runs() { "AVX-512" } else { other },
    );

    if !signatures.is_missed() && !root.is_missed() {
        return Check::ok(CRYPTOGRAPHY, detail);
    }
    let detail = format!("{detail}; this build leaves out AVX-512, which is faster here");
    let help = "results are the same. For the speed, install again with RUSTFLAGS='--cfg \
                curve25519_dalek_backend=\"avx512\" --cfg chacha20_avx512'";
    Check::warn(CRYPTOGRAPHY, detail, help)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_build_that_is_slower_than_its_processor_allows_gets_a_warning() {
        let line = |is_in_processor, is_in_build| {
            let both = Avx512 { is_in_processor, is_in_build };
            describe(both, both, true).line()
        };

        assert!(line(true, true).starts_with("ok    cryptography: signatures use AVX-512 IFMA,"));
        assert!(line(false, true).starts_with("ok    cryptography: signatures use AVX2,"));
        assert!(line(false, false).starts_with("ok    cryptography: signatures use AVX2,"));

        let missed = line(true, false);
        assert!(missed.starts_with("warn  cryptography: signatures use AVX2,"), "{missed}");
        assert!(missed.contains("RUSTFLAGS='--cfg curve25519_dalek_backend="), "{missed}");
    }
}
