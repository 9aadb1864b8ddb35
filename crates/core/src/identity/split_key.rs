//! Checks a signature with half of the point doublings, which takes four fifths of the time.
//!
//! A signature `(R, s)` of the key `A` is valid if `s B - k A` compresses to `R`, where `k` is the
//! hash of `R`, `A` and the message (RFC 8032). With `k = low + 2^128 high`, that point is
//! `s B + low (-A) + high (-2^128 A)`. Both halves are exact integers, so the sum is the same point
//! also for a key with a component of small order.

use curve25519_dalek::scalar::HalfWidthScalar;
use curve25519_dalek::{EdwardsPoint, Scalar};
use ed25519_dalek::{Signature, VerifyingKey};
use sha2::{Digest as _, Sha512};

/// A public key with its precomputed multiple.
pub(super) struct SplitKey {
    bytes: [u8; 32],
    /// `-A`
    for_low: EdwardsPoint,
    /// `-2^128 A`
    for_high: EdwardsPoint,
}

impl SplitKey {
    /// This costs about as much as two checks save.
    pub(super) fn new(key: &VerifyingKey) -> Self {
        let for_low = -key.to_edwards();
        let mut for_high = for_low;
        for _ in 0..128 {
            for_high = for_high + for_high;
        }
        SplitKey { bytes: key.to_bytes(), for_low, for_high }
    }

    /// The same verdict as that of `VerifyingKey::verify`.
    pub(super) fn verifies(&self, message: &[u8], signature: &Signature) -> bool {
        let Some(s) = Scalar::from_canonical_bytes(*signature.s_bytes()).into_option() else {
            return false;
        };

        let mut hasher = Sha512::new();
        hasher.update(signature.r_bytes());
        hasher.update(self.bytes);
        hasher.update(message);
        let k = Scalar::from_bytes_mod_order_wide(&hasher.finalize().into()).to_bytes();
        let low = HalfWidthScalar::from_bytes(std::array::from_fn(|index| k[index]));
        let high = HalfWidthScalar::from_bytes(std::array::from_fn(|index| k[16 + index]));

        let point = EdwardsPoint::vartime_triple_scalar_mul_basepoint(
            &low,
            &self.for_low,
            &high,
            &self.for_high,
            &s,
        );
        point.compress().as_bytes() == signature.r_bytes()
    }
}

#[cfg(test)]
mod tests {
    use curve25519_dalek::constants::{ED25519_BASEPOINT_POINT as BASE, EIGHT_TORSION};
    use ed25519_dalek::Verifier as _;

    use super::*;
    use crate::identity::NodeId;
    use crate::rng::Rng;

    fn random_scalar(rng: &mut Rng) -> Scalar {
        Scalar::from_bytes_mod_order_wide(&std::array::from_fn(|_| rng.next_u64() as u8))
    }

    /// `s` plus the order of the group, which is the same scalar in an encoding that is refused.
    fn plus_order(s: [u8; 32]) -> [u8; 32] {
        let order_minus_one = (-Scalar::ONE).to_bytes();
        let mut carry = 1;
        std::array::from_fn(|index| {
            let sum = u16::from(s[index]) + u16::from(order_minus_one[index]) + carry;
            carry = sum >> 8;
            sum as u8
        })
    }

    /// Signs as an attacker can: `R` has the component `of_nonce`, and may have no other.
    fn crafted(
        key: &VerifyingKey,
        secret: Scalar,
        of_nonce: EdwardsPoint,
        rng: &mut Rng,
    ) -> Signature {
        let nonce = if rng.below(8) == 0 { Scalar::ZERO } else { random_scalar(rng) };
        let mut r = (BASE * nonce + of_nonce).compress().to_bytes();
        let hash = Sha512::new().chain_update(r).chain_update(key.as_bytes()).chain_update(MESSAGE);
        let k = Scalar::from_bytes_mod_order_wide(&hash.finalize().into());
        let mut s = (nonce + k * secret).to_bytes();

        match rng.below(8) {
            0 => s = plus_order(s),
            1 => s[rng.below(32) as usize] ^= 1 << rng.below(8),
            2 => r[rng.below(32) as usize] ^= 1 << rng.below(8),
            _ => {}
        }
        Signature::from_components(r, s)
    }

    const MESSAGE: &[u8] = b"a frame";

    #[test]
    fn the_verdicts_are_those_of_dalek_also_for_points_with_a_component_of_small_order() {
        let mut rng = Rng::new(1);
        let mut valid = 0;
        for of_key in EIGHT_TORSION {
            let secret = random_scalar(&mut rng);
            let node = NodeId((BASE * secret + of_key).compress().to_bytes());
            let key = node.verifying_key().unwrap();
            let split = SplitKey::new(&key);

            for of_nonce in EIGHT_TORSION.into_iter().cycle().take(512) {
                let signature = crafted(&key, secret, of_nonce, &mut rng);
                let expected = key.verify(MESSAGE, &signature).is_ok();
                assert_eq!(split.verifies(MESSAGE, &signature), expected, "{signature}");

                let is_strictly_valid = key.verify_strict(MESSAGE, &signature).is_ok();
                assert_eq!(node.has_signed(MESSAGE, &signature.to_bytes()), is_strictly_valid);
                valid += usize::from(is_strictly_valid);
            }
        }
        assert!((200..400).contains(&valid), "{valid} of 4,096 are valid");
    }
}
