//! `coredctl`. It is in this package so that `cargo install` and `cargo build` produce both
//! binaries.

fn main() -> std::process::ExitCode {
    cored_ctl::main()
}
