//! The tokens of `page --read-only` and `page --allow-freeze` (ADR 0106). Each is made when the
//! owner of the node first asks for it, is never stored, and ends with the process.

use std::sync::{Arc, OnceLock};

use data_encoding::HEXLOWER;
use knhk_mesh::key_file::fresh_id;
use subtle::ConstantTimeEq;

use crate::error::{Code, Error};

/// `prefix` and 32 random hexadecimal digits.
pub(super) fn new_secret(prefix: &str) -> Result<String, Error> {
    let random = fresh_id().map_err(|why| Error::with_code(Code::Failed, why, "try again"))?;
    Ok(format!("{prefix}{}", HEXLOWER.encode(&random)))
}

/// A secret that does not exist until it is asked for.
#[derive(Clone, Default)]
pub(crate) struct LazySecret(Arc<OnceLock<String>>);

impl LazySecret {
    pub(crate) fn get(&self, prefix: &str) -> Result<String, Error> {
        let secret = new_secret(prefix)?;
        Ok(self.0.get_or_init(|| secret).clone())
    }

    pub(crate) fn is(&self, given: &str) -> bool {
        self.0.get().is_some_and(|secret| secret.as_bytes().ct_eq(given.as_bytes()).into())
    }
}
