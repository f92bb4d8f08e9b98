//! CPU profiling of a running member. Sampling interrupts its threads with signals, which must not
//! disturb any request with either I/O backend.

use std::io::Read as _;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread;

use crate::common::wait::wait_for;
use crate::common::{Server, SetOnDrop};
use flate2::read::GzDecoder;
use prost::Message as _;

/// Parts of pprof's `profile.proto`.
#[derive(Clone, PartialEq, prost::Message)]
struct Profile {
    #[prost(message, repeated, tag = "2")]
    samples: Vec<Sample>,
    #[prost(message, repeated, tag = "5")]
    functions: Vec<Function>,
    #[prost(string, repeated, tag = "6")]
    texts: Vec<String>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Sample {
    #[prost(uint64, repeated, tag = "1")]
    locations: Vec<u64>,
    #[prost(int64, repeated, tag = "2")]
    values: Vec<i64>,
}

/// Both fields are indexes into the string table.
#[derive(Clone, PartialEq, prost::Message)]
struct Function {
    #[prost(int64, tag = "2")]
    name: i64,
    #[prost(int64, tag = "4")]
    file: i64,
}

impl Profile {
    /// Whether most stacks are whole, and some reach the server's own code.
    fn has_whole_stacks(&self) -> bool {
        let is_whole = |sample: &&Sample| sample.locations.len() > 5 && sample.values.len() == 2;
        self.samples.iter().filter(is_whole).count() > self.samples.len() / 2
            && self.texts.iter().any(|text| text.starts_with("cored::"))
    }
}

fn decode(compressed: &[u8]) -> Profile {
    let mut bytes = Vec::new();
    GzDecoder::new(compressed).read_to_end(&mut bytes).expect("compressed");
    Profile::decode(&bytes[..]).expect("a profile")
}

fn take(server: &Server, query: &str) -> (u16, Vec<u8>) {
    let path = format!("/debug/pprof/profile?{query}");
    let response = server.http().request("GET", &path, b"").expect("a response");
    (response.status, response.body)
}

fn put_until(server: &Server, is_over: &AtomicBool) {
    let mut http = server.http();
    while !is_over.load(Relaxed) {
        http.put("key", "value").expect("a response").expect("a put is accepted");
    }
}

#[test]
fn a_profile_names_functions_and_disturbs_no_request() {
    // The harness alternates I/O backends, so one server runs with io_uring and one without.
    for _ in 0..2 {
        let mut server = Server::start_with(|command| {
            command.arg("--enable-pprof");
        });
        // Keep writing until the profiles are done: symbolization can take several seconds.
        let is_over = AtomicBool::new(false);
        let (profile, rejected, text) = thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| put_until(&server, &is_over));
            }
            let _over = SetOnDrop(&is_over);
            let rejected = wait_for("two profiles overlap", || {
                let both = [(); 2].map(|()| scope.spawn(|| take(&server, "seconds=1")));
                both.map(|it| it.join().expect("a response")).into_iter().find(|it| it.0 != 200)
            });
            // On a busy machine, a profile has only a few samples.
            let profile = wait_for("a profile has whole stacks in the server's code", || {
                Some(decode(&take(&server, "seconds=2").1)).filter(Profile::has_whole_stacks)
            });
            let text = wait_for("a profile has a sample in the server's code", || {
                let (status, text) = take(&server, "seconds=1&debug=1");
                let text = String::from_utf8(text).expect("text");
                assert_eq!(status, 200, "{text}");
                text.contains(";cored::").then_some(text)
            });
            (profile, rejected, text)
        });
        let read = |(status, body)| (status, String::from_utf8(body).expect("text"));

        // If the build has line tables, each function has a file. Its name must still be the full
        // path, not the line table's short name such as `{closure#0}`.
        for Function { name, file } in &profile.functions {
            let [name, file] = [name, file].map(|number| &profile.texts[*number as usize]);
            let is_own = ["/src/", "/crates/"]
                .iter()
                .any(|at| file.starts_with(&[env!("CARGO_MANIFEST_DIR"), at].concat()));
            assert!(!is_own || name.contains("::") || name == "main", "{name} in {file}");
        }
        let message = "Could not enable CPU profiling: cpu profiling already in use\n";
        assert_eq!(read(rejected), (500, message.to_owned()));
        let count = |line: &str| line.rsplit_once(' ')?.1.parse::<u64>().ok();
        assert!(text.lines().all(|line| count(line) > Some(0)), "{text}");
        server.assert_serves();
    }
}
