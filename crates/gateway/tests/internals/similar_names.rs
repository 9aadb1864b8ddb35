//! Which name an error suggests for one that is unknown.

use super::seen::nearest;

#[test]
fn only_a_similar_name_is_suggested() {
    let names = ["reviewer", "deployer"].map(String::from);
    assert_eq!(nearest("reveiwer", &names), Some(&names[0]));
    assert_eq!(nearest("tester", &names), None);
}
