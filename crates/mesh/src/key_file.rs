//! The file that holds a node's secret key: a comment and one line of base32. It is created for its
//! owner only, and refused if others may read it. The comment has the number of the format, and the
//! id of the key, which serves as its checksum. A file with only the line of the key is accepted as
//! well.
//!
//! A node that lost its data folder gets its records back from its peers before it writes. A new
//! key has no records, and the first node of a mesh has no peers. A second file, `node.key.unused`,
//! marks the key as new. It is created before the key file, and the first start removes it as soon
//! as the node's own state is on disk.
//!
//! ```no_run
//! use knhk_mesh::identity::Signer;
//! let key = knhk_mesh::key_file::load_or_create("node.key".as_ref())?.into_keypair();
//! println!("this is node {}", key.node_id());
//! # Ok::<(), knhk_mesh::key_file::KeyFileError>(())
//! ```

pub use knhk_mesh_base::fs::key_file::{
    KEY_FILE, KeyFileError, Loaded, fresh, fresh_id, is_unused, load, load_or_create, mark_used,
    save,
};
