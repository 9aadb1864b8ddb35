//! Watching the shared state.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::Mesh;
use crate::error::Stopped;
use crate::node_task::watch::Watch;

impl Mesh {
    /// Watches the keys that begin with `prefix` (empty: all keys), from now on. The node's own
    /// writes are changes as well.
    ///
    /// # Errors
    /// Fails only if the node has stopped.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let mesh = knhk_mesh::Mesh::builder().join().await?;
    /// let mut tasks = mesh.watch("task/").await?;
    /// mesh.incr("task/done", 1).await?;
    /// if let Some(change) = tasks.next().await {
    ///     let change = change?;
    ///     println!("{} is now {:?}", change.key, change.value);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn watch(&self, prefix: impl AsRef<[u8]>) -> Result<Watch, Stopped> {
        self.watch_from(prefix.as_ref(), false).await
    }

    /// Watches like [`Mesh::watch`], and first delivers the keys that exist.
    ///
    /// # Errors
    /// Fails only if the node has stopped.
    pub async fn watch_with_existing(&self, prefix: impl AsRef<[u8]>) -> Result<Watch, Stopped> {
        self.watch_from(prefix.as_ref(), true).await
    }

    async fn watch_from(&self, prefix: &[u8], existing: bool) -> Result<Watch, Stopped> {
        let prefix = Bytes::copy_from_slice(prefix);
        let scope = self.scope;
        let feed = self.with_node(move |task| {
            let store = task.node.store(scope);
            let existing = if existing { store.keys(&prefix) } else { BTreeSet::new() };
            task.effects.watchers.add(scope, prefix, existing)
        });
        Ok(Watch::new(feed.await?, self.inner.handle.clone()))
    }
}
