//! Recognises the errors that a full disk, or a used-up disk quota, has caused.

use std::io::{self, ErrorKind};

use knhk_mesh::JoinError;
use knhk_mesh::admission::AdmissionError;
use knhk_mesh::key_file::KeyFileError;
use knhk_mesh::leaders::FoundError;
use knhk_mesh::storage::StoreError;
use knhk_mesh::transport::BindError;
use rustix::io::Errno;

const ERRNOS: [Errno; 2] = [Errno::NOSPC, Errno::DQUOT];

pub(crate) fn is_disk_full(error: &io::Error) -> bool {
    if matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) {
        return true;
    }

    // A wrapped error has lost its kind.
    error.get_ref().is_some_and(|wrapped| names_full_disk(&wrapped.to_string()))
}

/// Whether a full disk has kept a node from starting.
pub(super) fn has_failed_join(error: &JoinError) -> bool {
    match error {
        JoinError::Store(StoreError::Unusable { reason: source, .. })
        | JoinError::Key(KeyFileError::Io { source, .. })
        | JoinError::Leaders(FoundError::Disk(source)) => is_disk_full(source),
        JoinError::Store(StoreError::Damaged { reason, .. }) => names_full_disk(reason),
        JoinError::Admission(error) | JoinError::Bind(BindError::Admission(error)) => {
            has_failed_admission(error)
        }
        _ => false,
    }
}

/// Whether a full disk has kept a node from storing a membership or an invitation.
pub(super) fn has_failed_admission(error: &AdmissionError) -> bool {
    match error {
        AdmissionError::Io { source, .. } => is_disk_full(source),
        AdmissionError::NotStored(fault) => names_full_disk(&fault.0),
        _ => false,
    }
}

/// For the errors of openraft, and for released ones that hold nothing but text. The system
/// supplies the text to compare with, so no wording of ours matters.
fn names_full_disk(text: &str) -> bool {
    ERRNOS.iter().any(|errno| text.contains(&io::Error::from(*errno).to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::failure::{Failure, Local};

    #[test]
    fn a_full_disk_is_known_by_the_error_of_the_system() {
        let is_full = |reason| {
            let error = JoinError::Store(StoreError::Unusable { path: "data".into(), reason });
            Failure::new(Local::DataDir, &"any words", "").with_file_advice(&error).is_disk_full
        };

        for errno in ERRNOS {
            assert!(is_full(errno.into()));
            assert!(is_full(io::Error::other(format!("in Raft: {}", io::Error::from(errno)))));
        }
        assert!(!is_full(Errno::ACCESS.into()));
    }
}
