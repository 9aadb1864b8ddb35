//! Looks up the names of the seeds before a join. All lookups run at once, so that one which hangs
//! does not hold up the others.

use std::net::SocketAddr;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, timeout_at};

use super::MeshBuilder;

/// How long the other lookups may take after the first name was found. A cold cache needs less.
const SLOWER_LOOKUP_WAIT: Duration = Duration::from_secs(2);

/// The addresses of a seed, or why it has none.
type Found = Result<Vec<SocketAddr>, String>;

/// The results are in the order of `seeds`.
pub(super) async fn look_up_seeds(options: &MeshBuilder, seeds: &[String]) -> Vec<Found> {
    let names = &options.tcp.names;
    let lookups = seeds
        .iter()
        .map(|seed| async move { names.look_up_seed(seed).await.map_err(|why| why.to_string()) });
    collect(lookups.collect()).await
}

async fn collect(lookups: Vec<impl Future<Output = Found>>) -> Vec<Found> {
    let mut results = vec![Err("its lookup is slow".to_owned()); lookups.len()];
    let mut running = FuturesUnordered::new();
    for (index, lookup) in lookups.into_iter().enumerate() {
        running.push(async move { (index, lookup.await) });
    }

    let mut deadline = None;
    loop {
        let next = match deadline {
            Some(deadline) => timeout_at(deadline, running.next()).await.unwrap_or(None),
            None => running.next().await,
        };
        let Some((index, result)) = next else { return results };

        if result.is_ok() {
            deadline.get_or_insert(Instant::now() + SLOWER_LOOKUP_WAIT);
        }
        results[index] = result;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn after(seconds: u64, result: Found) -> Found {
        tokio::time::sleep(Duration::from_secs(seconds)).await;
        result
    }

    #[tokio::test(start_paused = true)]
    async fn a_lookup_that_hangs_is_waited_for_only_while_no_name_was_found() {
        let found = || Ok(vec![SocketAddr::from(([127, 0, 0, 1], 9000))]);
        let unknown = || Err("no such name".to_owned());

        let began = Instant::now();
        let results = collect(vec![after(20, found()), after(0, found()), after(1, found())]).await;
        assert_eq!(results, [Err("its lookup is slow".into()), found(), found()]);
        assert_eq!(began.elapsed(), SLOWER_LOOKUP_WAIT);

        let results = collect(vec![after(20, found()), after(0, unknown())]).await;
        assert_eq!(results, [found(), unknown()]);
    }
}
