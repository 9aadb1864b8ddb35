//! The exit codes of all commands. They are part of the interface: docs/reference/cli.md.

/// The command failed.
pub(crate) const FAILED: u8 = 1;
/// The arguments, or a request to a node, are wrong.
pub(crate) const WRONG_USAGE: u8 = 2;
/// No node answers, or the node has no link with the peer.
pub(crate) const UNREACHABLE: u8 = 3;
/// No answer in time.
pub(crate) const TIMEOUT: u8 = 4;
/// The key, peer or file does not exist.
pub(crate) const NOT_FOUND: u8 = 5;
/// The file exists already, or belongs to another node.
pub(crate) const CONFLICT: u8 = 6;
/// The node is cut off from the quorum and refused the write or the claim.
pub(crate) const PARTITIONED: u8 = 7;
/// The operator denied the node, or the user may not open its socket.
pub(crate) const DENIED: u8 = 8;
/// Somebody else holds the claim.
pub(crate) const TAKEN: u8 = 9;
/// The claim is done.
pub(crate) const DONE: u8 = 10;
/// The claim was lost while the command ran.
pub(crate) const LOST: u8 = 11;
/// Nobody can answer the question.
pub(crate) const UNANSWERABLE: u8 = 12;
/// The configuration is wrong (EX_CONFIG of sysexits.h). A service manager should not restart it.
pub(crate) const BAD_CONFIGURATION: u8 = 78;
/// Another process uses the key of this node. A service manager should not restart it.
pub(crate) const KEY_IN_USE: u8 = 79;
/// The command of a claim could not be started.
pub(crate) const NOT_RUN: u8 = 127;
/// A signal interrupted the command.
pub(crate) const INTERRUPTED: u8 = 130;
