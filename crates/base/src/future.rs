//! Boxed futures, which keep compile times and the binary small.
//!
//! The body of an `async fn` is compiled again in every crate that awaits it, with all that it
//! calls. A plain function that returns a [`BoxFuture`] is compiled once. Likewise, tokio's task
//! code is compiled for each type of future that is spawned, so we spawn boxed ones.

use std::pin::Pin;

/// A future whose type is erased.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Erases the type of `future`.
pub fn boxed<'a, T>(future: impl Future<Output = T> + Send + 'a) -> BoxFuture<'a, T> {
    Box::pin(future)
}
