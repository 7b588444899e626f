//! Reasons of ignored tests in the programs that use libtest-mimic, which has none.

/// Prints a reason as libtest does if the test is left out. `cargo xtask test` reads the test's need for root from it.
pub fn print_reason(test: &str, reason: &str) {
    let is_listed_or_run =
        std::env::args().any(|word| ["--list", "--ignored", "--include-ignored"].contains(&word.as_str()));

    if !is_listed_or_run {
        println!("test {test} ... ignored, {reason}");
    }
}
