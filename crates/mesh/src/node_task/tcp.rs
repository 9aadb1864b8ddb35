//! A link over TCP stalls whenever a packet is lost, so its dialler keeps trying UDP.

use std::time::Duration;

use super::{NodeTask, REFRESH_EVERY};
use crate::transport::Path;

/// UDP may only have been slow, so it is tried at each refresh for this long.
const AT_FIRST: Duration = Duration::from_secs(30);
/// The time between later tries.
const LATER: Duration = Duration::from_secs(60);

impl NodeTask {
    pub(super) fn try_udp(&self) {
        let links = self.effects.links.iter();
        for link in links.filter(|it| it.path() == Path::Tcp && it.dialled() && is_due(it.age())) {
            let mut addresses = self.node.addresses_of(&link.node());
            addresses.extend((!addresses.contains(&link.addr())).then(|| link.addr()));
            self.transport.try_udp(link.node(), &addresses);
        }
    }
}

/// Refreshes can be a little more than [`REFRESH_EVERY`] apart, and still meet each turn.
fn is_due(age: Duration) -> bool {
    age < AT_FIRST || age.as_secs() % LATER.as_secs() <= REFRESH_EVERY.as_secs()
}
