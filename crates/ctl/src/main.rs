//! `coredctl`. It has its own package, so that the server's build does not get its dependencies.

fn main() -> std::process::ExitCode {
    cored_ctl::main()
}
