//! How long messages take between regions, from a built-in latency or a TOML file.
//!
//! ```toml
//! regions = ["eu", "us"]
//! one_way_ms = [[1, 40], [40, 1]]
//! jitter = 0.1          # share of the delay, uniform; default 0.1
//! ```

use core::str::FromStr;

use knhk_mesh_core::rng::{Rng, mix};
use serde::Deserialize;

use crate::units::NodeIx;

/// The maximum number of regions.
const MAX_REGIONS: usize = 256;
/// The maximum one-way delay: ten minutes.
const MAX_MS: u64 = 600_000;
/// The minimum delay and the maximum jitter inside a region, in ms, if the latency does not say.
const INSIDE: (u32, u32) = (1, 1);

/// One-way delays between regions. Node i is in region i mod the number of regions.
#[derive(Clone, PartialEq, Debug)]
pub struct Latency {
    name: String,
    regions: Vec<String>,
    /// The matrix of (minimum delay, maximum jitter) in milliseconds, row by row.
    delays: Vec<(u32, u32)>,
}

/// A latency that cannot be used.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum LatencyError {
    /// No built-in latency has this name.
    #[error("no latency is called `{0}`: use lan, world, A-Bms such as 10-50ms, or a TOML file")]
    Unknown(String),
    /// The file is not a valid latency file.
    #[error("not a latency file: {0}")]
    Malformed(String),
}

/// The content of a latency file.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct File {
    regions: Vec<String>,
    one_way_ms: Vec<Vec<u64>>,
    #[serde(default = "tenth")]
    jitter: f64,
}

/// A hash of a text.
pub(crate) fn text_hash(text: &str) -> u64 {
    text.bytes().fold(text.len() as u64, |hash, byte| mix(hash ^ u64::from(byte)))
}

fn tenth() -> f64 {
    0.1
}

/// One-way milliseconds between five regions of the big clouds: half of the published round-trip
/// times.
const WORLD: [(&str, [u32; 5]); 5] = [
    ("us-east", [1, 32, 38, 110, 58]),
    ("us-west", [32, 1, 68, 82, 88]),
    ("eu-west", [38, 68, 1, 84, 92]),
    ("ap-southeast", [110, 82, 84, 1, 160]),
    ("sa-east", [58, 88, 92, 160, 1]),
];

impl Default for Latency {
    /// `lan`.
    fn default() -> Self {
        Self::uniform("lan", 1, 2)
    }
}

impl Latency {
    /// One region, with delays from `min` to `max` milliseconds.
    fn uniform(name: &str, min: u32, max: u32) -> Self {
        let delays = vec![(min, max - min)];
        Latency { name: name.into(), regions: vec!["local".into()], delays }
    }

    fn world() -> Self {
        let regions = WORLD.iter().map(|(name, _)| (*name).to_owned()).collect();
        let delays = WORLD.iter().flat_map(|(_, row)| row.map(|ms| (ms, (ms * 12).div_ceil(100))));
        Latency { name: "world".into(), regions, delays: delays.collect() }
    }

    /// The same latency for `count` regions, at least one.
    ///
    /// A latency with a single region applies between the new regions, and inside each a message
    /// takes 1-2 ms. Of a latency with several regions, the first `count` are used. If it has
    /// fewer, the regions get numbers instead of names, and region `i` is placed at its region
    /// `i % len`.
    #[must_use]
    pub fn in_regions(&self, count: usize) -> Self {
        let own = self.regions.len();
        let delay = |from: usize, to: usize| match self.delays[from % own * own + to % own] {
            _ if own == 1 && from == to => INSIDE,
            delay => delay,
        };
        let delays = (0..count * count).map(|i| delay(i / count, i % count)).collect();
        let regions = match self.regions.get(..count) {
            Some(names) if own > 1 => names.to_vec(),
            _ => (1..=count).map(|i| format!("region-{i}")).collect(),
        };
        Latency { name: self.name.clone(), regions, delays }
    }

    /// The latency between regions with these names, such as `us-east-1`. Each name has to begin
    /// with the name of a different region of `self`, where it is placed; otherwise the result is
    /// `None`.
    #[must_use]
    pub fn between(&self, names: &[String]) -> Option<Self> {
        let place = |name: &String| self.regions.iter().position(|own| name.starts_with(own));
        let places: Vec<usize> = names.iter().map(place).collect::<Option<_>>()?;
        let are_apart = (0..places.len()).all(|i| !places[..i].contains(&places[i]));
        let rows = places.iter().map(|from| &self.delays[from * self.regions.len()..]);
        let delays = rows.flat_map(|row| places.iter().map(move |to| row[*to])).collect();
        are_apart.then(|| Latency { name: self.name.clone(), regions: names.to_vec(), delays })
    }

    /// Like [`Latency::in_regions`], for regions with these names.
    #[must_use]
    pub fn in_named_regions(&self, names: &[String]) -> Self {
        Latency { regions: names.to_vec(), ..self.in_regions(names.len()) }
    }

    /// Reads a latency file.
    ///
    /// # Errors
    /// [`LatencyError::Malformed`] says what is wrong with it.
    pub fn from_toml(name: &str, text: &str) -> Result<Self, LatencyError> {
        let file = toml::from_str(text).map_err(|e| LatencyError::Malformed(e.to_string()))?;
        Self::from_file(name, file)
    }

    /// Checks the content of a latency file.
    pub(crate) fn from_file(name: &str, file: File) -> Result<Self, LatencyError> {
        let wrong = |why: String| Err(LatencyError::Malformed(why));
        let n = file.regions.len();
        if n == 0 || n > MAX_REGIONS {
            return wrong(format!("{n} regions; allowed is 1-{MAX_REGIONS}"));
        }
        if file.one_way_ms.len() != n || file.one_way_ms.iter().any(|row| row.len() != n) {
            return wrong(format!("one_way_ms needs {n} rows of {n} figures, one a region"));
        }
        let delays: Vec<u64> = file.one_way_ms.into_iter().flatten().collect();
        if let Some(ms) = delays.iter().find(|&&ms| ms == 0 || ms > MAX_MS) {
            return wrong(format!("a way of {ms} ms; allowed is 1-{MAX_MS}"));
        }
        if !(0.0..=1.0).contains(&file.jitter) {
            return wrong(format!("jitter is {}; allowed is 0-1", file.jitter));
        }
        let jitter = |ms: u64| (ms as u32, (ms as f64 * file.jitter).ceil() as u32);
        let delays = delays.into_iter().map(jitter).collect();
        Ok(Latency { name: name.into(), regions: file.regions, delays })
    }

    /// A hash of the regions and their latencies, without the name.
    pub(crate) fn hash(&self) -> u64 {
        let names = self.regions.iter().map(|name| text_hash(name));
        let delays =
            self.delays.iter().map(|&(min, extra)| u64::from(min) << 32 | u64::from(extra));
        names.chain(delays).fold(0, |all, one| mix(all ^ one))
    }

    /// Its name, or the path of its file.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The regions' names.
    #[must_use]
    pub fn regions(&self) -> &[String] {
        &self.regions
    }

    /// The index of a node's region.
    #[must_use]
    pub(crate) fn region_of(&self, node: NodeIx) -> usize {
        node % self.regions.len()
    }

    /// The name of a node's region.
    #[must_use]
    pub fn region(&self, node: NodeIx) -> &str {
        &self.regions[self.region_of(node)]
    }

    /// The minimum delay of a message in milliseconds.
    pub(crate) fn min_ms(&self, from: NodeIx, to: NodeIx) -> u64 {
        let row = self.region_of(from) * self.regions.len();
        self.delays[row + self.region_of(to)].0.into()
    }

    /// The mean milliseconds of a message over all pairs of regions, each region with itself
    /// included.
    #[must_use]
    pub(crate) fn mean_ms(&self) -> f64 {
        let delays =
            self.delays.iter().map(|&(min, extra)| f64::from(min) + f64::from(extra) / 2.0);
        delays.sum::<f64>() / self.delays.len() as f64
    }

    /// Milliseconds of the slowest message.
    #[must_use]
    pub(crate) fn longest_ms(&self) -> u64 {
        self.delays.iter().map(|&(min, extra)| u64::from(min + extra)).max().unwrap_or(0)
    }

    /// Milliseconds that one message takes, at least one; `rng` draws the jitter.
    pub fn one_way_ms(&self, from: NodeIx, to: NodeIx, rng: &mut Rng) -> u64 {
        let row = self.region_of(from) * self.regions.len();
        let (min, extra) = self.delays[row + self.region_of(to)];
        let jitter = if extra == 0 { 0 } else { rng.below(extra + 1) };
        u64::from(min + jitter)
    }
}

impl FromStr for Latency {
    type Err = LatencyError;
    fn from_str(name: &str) -> Result<Self, LatencyError> {
        match name {
            "lan" => return Ok(Latency::default()),
            "world" => return Ok(Latency::world()),
            _ => {}
        }
        let range = name.strip_suffix("ms").and_then(|ms| ms.split_once('-'));
        let range = range.and_then(|(a, b)| Some((a.parse::<u32>().ok()?, b.parse::<u32>().ok()?)));
        match range {
            Some((a, b)) if a >= 1 && a <= b && u64::from(b) <= MAX_MS => {
                Ok(Latency::uniform(name, a, b))
            }
            _ => Err(LatencyError::Unknown(name.into())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn built_in_worlds_have_names() {
        let mut rng = Rng::new(1);
        for (name, min, max) in [("lan", 1, 2), ("10-50ms", 10, 50), ("5-5ms", 5, 5)] {
            let latency: Latency = name.parse().unwrap();
            let seen: Vec<u64> = (0..500).map(|_| latency.one_way_ms(0, 1, &mut rng)).collect();
            assert_eq!((seen.iter().min(), seen.iter().max()), (Some(&min), Some(&max)));
        }
        for bad in ["", "moon", "50-10ms", "0-5ms", "10-50", "1-999999999ms"] {
            assert!(bad.parse::<Latency>().is_err(), "{bad}");
        }
    }

    #[test]
    fn the_world_is_symmetric_and_near_is_near() {
        let world = Latency::world();
        let mut rng = Rng::new(2);
        assert_eq!(world.regions().len(), 5);
        for (a, b) in [(0, 1), (2, 3), (1, 4)] {
            let [there, back] = [world.delays[a * 5 + b], world.delays[b * 5 + a]];
            assert_eq!(there, back);
        }
        assert!(world.one_way_ms(0, 5, &mut rng) <= 2, "nodes 0 and 5 share a region");
        assert!(world.one_way_ms(3, 4, &mut rng) >= 160);
    }

    #[test]
    fn any_latency_can_have_regions() {
        let mut rng = Rng::new(3);
        let far = "50-100ms".parse::<Latency>().unwrap().in_regions(3);
        assert_eq!(far.regions(), ["region-1", "region-2", "region-3"]);
        assert!(far.one_way_ms(0, 3, &mut rng) <= 2 && far.one_way_ms(0, 4, &mut rng) >= 50);

        let world = Latency::world();
        assert_eq!(world.in_regions(5), world);
        let three = world.in_regions(3);
        assert_eq!(three.regions(), &world.regions()[..3]);
        assert_eq!((three.min_ms(1, 2), three.region(4)), (68, "us-west"));
        let seven = world.in_regions(7);
        assert_eq!((seven.min_ms(1, 6), seven.region(6)), (1, "region-7"));
    }

    #[test]
    fn a_file_is_checked() {
        let good = "regions = ['a', 'b']\none_way_ms = [[1, 40], [40, 1]]\njitter = 0.5";
        let latency = Latency::from_toml("mine", good).unwrap();
        assert_eq!((latency.name(), latency.delays[1]), ("mine", (40, 20)));
        for bad in [
            "",
            "regions = []\none_way_ms = []",
            "regions = ['a']\none_way_ms = [[0]]",
            "regions = ['a']\none_way_ms = [[1, 2]]",
            "regions = ['a']\none_way_ms = [[1]]\njitter = 2.0",
            "regions = ['a']\none_way_ms = [[1]]\nsurprise = 1",
        ] {
            assert!(Latency::from_toml("bad", bad).is_err(), "{bad}");
        }
    }
}
