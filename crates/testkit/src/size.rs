//! The two sizes of an expensive test.

/// Returns `small` in `make test`, and `large` in `make test-large`.
///
/// Call it in the body of the test itself: that is how `.ci/test` finds the tests to run again.
pub fn sized<T>(small: T, large: T) -> T {
    if std::env::var_os("KNHK_TEST_LARGE").is_some() { large } else { small }
}
