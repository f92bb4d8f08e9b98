//! The suites, and what they need. Each step is a shell command that runs in the root of the
//! repository, with the functions in `functions.sh`.

use crate::report::Excuse;

pub struct Suite {
    pub name: &'static str,
    pub about: &'static str,
    pub mode: Mode,
    /// Roughly how long the steps take on a slow machine: two CPUs of a 2 GHz Xeon from 2017.
    pub seconds: u64,
    pub needs: &'static [Need],
    pub steps: &'static [&'static str],
}

/// How a suite shares the machine. After its required suites, the gate runs each one alone.
#[derive(PartialEq)]
pub enum Mode {
    /// Runs real servers. One such suite runs at a time.
    Foreground,
    /// Only computes. It runs at the lowest priority, while the suites after it continue.
    Background,
    /// Needs the CPUs for itself, so it runs after all others.
    Alone,
}

/// A build, a tool or a permission. Its steps provide it or fail, and are cheap when repeated.
pub struct Need {
    pub name: &'static str,
    pub steps: &'static [&'static str],
}

/// The binaries in `target/debug`. `cargo build` would select other features of the dependencies
/// than `cargo test` does, and compile them again.
pub const DEBUG: Need = Need {
    name: "debug-build",
    steps: &["cargo test --locked --workspace --test integration --no-run"],
};
/// Long builds have the lowest priority, so that they use the time in which tests wait.
const RELEASE: Need =
    Need { name: "release-build", steps: &["nice -n 19 cargo build --locked --release"] };
/// Selecting the other binaries' packages too gives the dependencies the same features, so that they
/// are not compiled again.
const LOADGEN: Need = Need {
    name: "loadgen-build",
    steps: &["nice -n 19 cargo build --locked --release -p cored -p cored-ctl -p cored-loadgen \
        --bin cored-loadgen"],
};
const PREVIOUS_RELEASE: Need = Need {
    name: "previous-release",
    steps: &["release_from_git 0.8.0 abb87c56e041b231d35b7df1be199597906ee67b"],
};
const STORAGE_TESTS: Need =
    Need { name: "storage-tests-build", steps: &["tests/kubernetes/storage/run.sh"] };
/// etcd, its tools, and the tests with its Go client. Go has its own cache outside the clone.
const ETCD: Need =
    Need { name: "etcd", steps: &[r#"tests/clients/build.sh "$PWD/target/clients""#] };
const ETCD_BENCHMARK: Need =
    Need { name: "etcd-benchmark", steps: &["perf/get-etcd.sh target/etcd"] };
const CLIENT_LIBRARIES: Need =
    Need { name: "client-libraries", steps: &["tests/clients/languages/run.py"] };
const EXAMPLES: Need = Need {
    name: "examples-build",
    steps: &[
        "debian protoc protobuf-compiler",
        "[ -e /usr/include/google/protobuf/descriptor.proto ] || debian '' libprotobuf-dev",
        "nice -n 19 tests/examples.py",
    ],
};
const APPLICATIONS: Need =
    Need { name: "applications", steps: &["tests/programs/get.sh target/programs"] };
/// Optimizing it would take minutes, and save seconds.
const CARGO_DENY: Need = Need {
    name: "cargo-deny",
    steps: &[r#"CARGO_PROFILE_DEV_DEBUG=false \
        cargo install --locked --debug --root "$CACHED/deny" cargo-deny@0.22.3"#],
};
const LINTERS: Need = Need {
    name: "linters",
    steps: &[
        "command -v micromamba || debian shellcheck shellcheck",
        "tests/lints/run.py --install",
    ],
};
const API_SERVER: Need = Need {
    name: "kube-apiserver",
    steps: &[r#"tests/kubernetes/tools/build.sh "$CACHED/kubernetes/bin" \
        kube-apiserver kube-controller-manager kubeadm"#],
};
const HELM: Need = Need { name: "helm", steps: &["conda helm kubernetes-helm=4.2.0"] };
const S3: Need = Need { name: "s3-server", steps: &["conda s3 seaweedfs=4.18 age=1.3.1"] };
const NODE: Need = Need {
    name: "kubernetes-node",
    steps: &[
        r#"tests/kubernetes/tools/build.sh "$CACHED/kubernetes/bin" \
            kube-scheduler kube-proxy kubectl kubelet"#,
        "conda node coredns",
        "unpack_debian containers containerd runc containernetworking-plugins iptables",
    ],
};
const PROMTOOL: Need = Need { name: "promtool", steps: &["promtool_from_debian"] };
const YAML: Need = Need {
    name: "pyyaml",
    steps: &["python3 -c 'import yaml' || python3 -m pip install --user pyyaml"],
};
const CHROMIUM: Need = Need { name: "chromium", steps: &["debian chromium chromium"] };
const CERTUTIL: Need = Need { name: "certutil", steps: &["debian certutil libnss3-tools"] };
const SERVICES: Need =
    Need { name: "nginx-and-prometheus", steps: &["unpack_debian services nginx prometheus"] };
const CURL: Need = Need { name: "curl", steps: &["debian curl curl"] };
const H2LOAD: Need = Need { name: "h2load", steps: &["debian h2load nghttp2-client"] };
const CXX: Need = Need { name: "c++", steps: &["debian c++ g++"] };
const IP: Need = Need { name: "ip", steps: &["debian ip iproute2"] };
const MAN: Need = Need { name: "man", steps: &["debian man man-db"] };
const SYSTEMD: Need = Need { name: "systemd-analyze", steps: &["debian systemd-analyze systemd"] };
const VALGRIND: Need = Need { name: "valgrind", steps: &["debian valgrind valgrind"] };
const EXT4: Need = Need { name: "ext4", steps: &["debian mkfs.ext4 e2fsprogs", "losetup -f"] };
const COPY_ON_WRITE: Need = Need {
    name: "xfs-and-btrfs",
    steps: &["debian mkfs.xfs xfsprogs; debian mkfs.btrfs btrfs-progs"],
};
const GUESTS: Need = Need {
    name: "guests",
    steps: &[
        "debian qemu-system-x86_64 qemu-system-x86; debian cpio cpio",
        "debian mkfs.ext4 e2fsprogs; debian mkfs.xfs xfsprogs",
        "[ -e /usr/share/keyrings/debian-archive-keyring.gpg ] || debian '' debian-archive-keyring",
        "unpack_debian guests busybox-static runsc",
        r#"tests/machines/get-kernels.sh "$CACHED/kernels""#,
    ],
};
const ROOT: Need = Need { name: "root", steps: &["[ $EUID = 0 ]"] };

/// The only checks that may be reported with `not_run`. Any other check that cannot run fails.
pub const EXCUSES: &[Excuse] = &[
    Excuse { check: "advisories", reason: "the RustSec database is on the internet" },
    Excuse { check: "soak-verdict", reason: "it needs two hours of `perf/run soak`" },
];

/// In the order in which `--all` starts them. Cargo locks `target/debug` while it builds the mutants, so the
/// suites that run cargo come before them.
pub const SUITES: &[Suite] = &[
    Suite {
        name: "lints",
        about: "formatting, generated code, each language's linters, rustdoc, and the dependencies' licenses and advisories",
        mode: Mode::Foreground,
        seconds: 600,
        needs: &[CARGO_DENY, LINTERS],
        steps: &[
            "cargo fmt --all --check",
            "perf/table.py --check",
            "tests/lints/test_run.py",
            "tests/lints/run.py",
            "cargo run --locked --profile xtask -p cored-proto-generate -- --check",
            r#"PATH=$CACHED/deny/bin:$PATH
            cargo deny --locked check --hide-inclusion-graph licenses bans sources
            if timeout 60 cargo deny fetch db > target/xtask/logs/advisories.log 2>&1
            then cargo deny --locked check --disable-fetch advisories
            else not_run advisories; fi"#,
            "cargo clippy --locked --workspace --all-targets --all-features -- -D warnings",
            "RUSTDOCFLAGS='-D warnings' cargo doc --locked --workspace --all-features --no-deps",
        ],
    },
    Suite {
        name: "tests",
        about: "the README's test command",
        mode: Mode::Foreground,
        seconds: 2500,
        needs: &[],
        steps: &["readme 'cargo test --workspace'"],
    },
    Suite {
        name: "simulation",
        about: "more seeds than `cargo test` runs",
        mode: Mode::Background,
        seconds: 450,
        needs: &[],
        steps: &[
            // Five times the default seeds: 1,450 for a single member and 675 for clusters.
            "COREDSIM_TIMES=${COREDSIM_TIMES:-5} tests --lib no_violation",
            // More seeds, until every probe and every kind of fault, message and error has occurred.
            "tests --lib every_kind_of_event -- --ignored --nocapture",
        ],
    },
    Suite {
        name: "spec",
        about: "the specification's larger models",
        mode: Mode::Background,
        seconds: 60,
        needs: &[],
        steps: &["tests --lib all_properties_hold -- --ignored --nocapture"],
    },
    Suite {
        name: "pauses",
        about: "enough pauses to catch a lost wakeup in the scheduler",
        mode: Mode::Foreground,
        seconds: 30,
        needs: &[DEBUG],
        steps: &["CORED_STOPS=${CORED_STOPS:-40} tests --test integration responds_after_a_pause"],
    },
    Suite {
        name: "kill-nine",
        about: "200 kills under write load",
        mode: Mode::Foreground,
        seconds: 220,
        needs: &[DEBUG],
        steps: &["CORED_KILLS=${CORED_KILLS:-200} tests --test integration kill_nine::"],
    },
    Suite {
        name: "full-disk",
        about: "a member on a real file system that is full",
        mode: Mode::Foreground,
        seconds: 700,
        needs: &[ROOT, EXT4, COPY_ON_WRITE, DEBUG],
        steps: &["tests --test integration full_disk:: -- --ignored"],
    },
    Suite {
        name: "bit-flips",
        about: "each bit of a checkpoint's block, of its deltas and of its manifest is flipped",
        mode: Mode::Background,
        seconds: 150,
        needs: &[],
        steps: &["tests --lib every_bit_flip_in_ -- --ignored"],
    },
    Suite {
        name: "upgrade",
        about: "a rolling upgrade from 0.8.0, a downgrade, and checkpoints copied between both",
        mode: Mode::Foreground,
        seconds: 140,
        needs: &[DEBUG, PREVIOUS_RELEASE],
        steps: &[
            "CORED_PREVIOUS=$CACHED/release-0.8.0/cored tests --test integration upgrade:: -- --ignored --nocapture",
        ],
    },
    Suite {
        name: "same-as-etcd",
        about: "the same random requests to cored and to etcd",
        mode: Mode::Foreground,
        seconds: 70,
        needs: &[DEBUG, ETCD],
        steps: &["tests --test integration same_as_etcd:: -- --ignored --nocapture"],
    },
    Suite {
        name: "drop-in",
        about: "configurations, certificates and runbooks against etcd",
        mode: Mode::Foreground,
        seconds: 260,
        needs: &[DEBUG, ETCD],
        steps: &["tests --test integration drop_in:: -- --ignored"],
    },
    Suite {
        name: "migration",
        about: "etcd as the source of a live migration or an archive, and as the destination of a backup",
        mode: Mode::Foreground,
        seconds: 120,
        needs: &[DEBUG, ETCD],
        steps: &[
            "tests --test integration follow:: -- --ignored --nocapture --test-threads 1",
            "tests --test integration -- --ignored archive:: archive_gaps:: archive_users:: peer_diagnosis:: round_trips:: staging:: standby_",
        ],
    },
    Suite {
        name: "mutants",
        about: "the simulation finds four mutants of different kinds",
        mode: Mode::Background,
        seconds: 300,
        needs: &[],
        // CORED_MUTANTS='' runs the whole table.
        steps: &["CORED_MUTANTS=${CORED_MUTANTS-before its gate,does not latch the keys,\
             with a stalled disk,serves its checkpoint} \
             CORED_MUTANT_PROFILE=${CORED_MUTANT_PROFILE:-dev} \
             tests --test mutants finds_every_mutant -- --ignored --nocapture"],
    },
    Suite {
        name: "clients",
        about: "etcd's Go client, etcdctl and backups",
        mode: Mode::Foreground,
        seconds: 200,
        needs: &[DEBUG, ETCD],
        steps: &["tests/clients/run.sh target/debug/cored"],
    },
    Suite {
        name: "languages",
        about: "clients in Python, Java and JavaScript",
        mode: Mode::Foreground,
        seconds: 200,
        needs: &[DEBUG, CLIENT_LIBRARIES],
        steps: &["tests/clients/languages/run.py target/debug/cored"],
    },
    Suite {
        name: "examples",
        about: "the programs in examples/",
        mode: Mode::Foreground,
        seconds: 100,
        needs: &[DEBUG, EXAMPLES],
        steps: &["tests/examples.py target/debug/cored"],
    },
    Suite {
        name: "s3",
        about: "archives and backups in SeaweedFS, while archivers and the store are killed",
        mode: Mode::Foreground,
        seconds: 450,
        needs: &[DEBUG, S3],
        steps: &["PATH=$PATH:$CACHED/s3/bin tests/s3.py target/debug"],
    },
    Suite {
        name: "ctl",
        about: "coredctl under the names of etcd's tools",
        mode: Mode::Foreground,
        seconds: 30,
        needs: &[DEBUG, ETCD],
        steps: &["tests/ctl/compare.py target/debug"],
    },
    Suite {
        name: "http2",
        about: "h2spec, and 20 s of fuzzing",
        mode: Mode::Foreground,
        seconds: 100,
        needs: &[DEBUG, CXX],
        steps: &[
            "tests/h2spec.sh target/debug/cored",
            // The fuzzer rewrites its corpus, and a suite must not change the sources.
            "cp -p crates/http2/fuzz/corpus.txt target; crates/http2/fuzz/run 20; \
             mv target/corpus.txt crates/http2/fuzz",
        ],
    },
    Suite {
        name: "kubernetes",
        about: "kube-apiserver and its controllers while leaders are killed",
        mode: Mode::Foreground,
        seconds: 60,
        needs: &[DEBUG, ETCD, API_SERVER],
        steps: &[
            "KUBERNETES_BIN=$CACHED/kubernetes/bin tests/kubernetes/run.py target/debug/cored",
        ],
    },
    Suite {
        name: "kubeadm",
        about: "the guide that migrates three kubeadm nodes from etcd, while a client writes and watches",
        mode: Mode::Foreground,
        seconds: 300,
        needs: &[ROOT, IP, CURL, YAML, RELEASE, ETCD, API_SERVER],
        // An API server exits unless its hundreds of connections work within its own time limit.
        steps: &[
            "KUBERNETES_BIN=$CACHED/kubernetes/bin tests/kubernetes/kubeadm.py target/release",
        ],
    },
    Suite {
        name: "programs",
        about: "CoreDNS, Patroni, Traefik, Vault and etcd's gRPC proxy",
        mode: Mode::Foreground,
        seconds: 350,
        needs: &[DEBUG, ETCD, APPLICATIONS],
        steps: &["tests/programs/run.py target/debug/cored"],
    },
    Suite {
        name: "deploy",
        about: "the files in deploy/, the manual pages and `coredctl report`",
        mode: Mode::Foreground,
        seconds: 60,
        needs: &[DEBUG, HELM, IP, MAN, PROMTOOL, SYSTEMD, YAML],
        steps: &[
            "PATH=$PATH:$CACHED/prometheus/usr/bin tests/deploy.py target/debug/cored",
            "KUBERNETES_BIN=$CACHED/helm/bin release/check --programs target/debug",
        ],
    },
    Suite {
        name: "page",
        about: "the web UI in a browser",
        mode: Mode::Foreground,
        seconds: 200,
        needs: &[DEBUG, CHROMIUM],
        steps: &["tests/page.py target/debug"],
    },
    Suite {
        name: "readme",
        about: "the README's first command serves a put, and its quick start works",
        mode: Mode::Foreground,
        seconds: 10,
        needs: &[RELEASE, IP],
        steps: &["tests/first_command.py", "tests/readme.py target/release README.md"],
    },
    Suite {
        name: "instructions",
        about: "the instructions per operation stay within their budgets",
        mode: Mode::Foreground,
        seconds: 100,
        needs: &[RELEASE, VALGRIND],
        steps: &["tests/instructions/run.py target/release/cored"],
    },
    Suite {
        name: "tutorials",
        about: "the commands in the documentation",
        mode: Mode::Foreground,
        seconds: 400,
        needs: &[ROOT, RELEASE, LOADGEN, ETCD, IP, CURL, SYSTEMD, CHROMIUM, CERTUTIL, SERVICES],
        steps: &[
            "for page in docs/{recipes,security,tenants,archive,migration}.md perf/README.md
            do tests/readme.py target/release $page; done",
            "SERVICES=$CACHED/services tests/production.py target/release",
        ],
    },
    Suite {
        name: "kubernetes-storage",
        about: "Kubernetes' own storage tests",
        mode: Mode::Alone,
        seconds: 200,
        needs: &[RELEASE, STORAGE_TESTS],
        steps: &["tests/kubernetes/storage/run.sh target/release/cored"],
    },
    Suite {
        name: "cores",
        about: "no core does more than twice its share, under each load of the load generator",
        mode: Mode::Alone,
        seconds: 100,
        needs: &[RELEASE, LOADGEN],
        steps: &["tests/cores.py target/release"],
    },
    Suite {
        name: "capacity",
        about: "Kubernetes' load stays below the limit of a throttled disk",
        mode: Mode::Alone,
        seconds: 50,
        needs: &[ROOT, RELEASE, LOADGEN],
        steps: &["tests/capacity.py target/release"],
    },
    Suite {
        name: "benchmarks",
        about: "a quick run of each benchmark",
        mode: Mode::Alone,
        seconds: 400,
        needs: &[ROOT, CURL, H2LOAD, RELEASE, LOADGEN, ETCD_BENCHMARK],
        steps: &[r#"for file in perf/benchmarks/[a-z]*.py; do
              name=$(basename "$file" .py | tr _ -)
              flags=(--quick --cored target/release/cored --loadgen target/release/cored-loadgen)
              ! grep -q add_etcd "$file" || flags+=(--etcd-dir target/etcd)
              perf/run "$name" "${flags[@]}" || { [ $? = 3 ] && not_run "$name-verdict"; }
            done"#],
    },
    Suite {
        name: "kubelet",
        about: "the Helm chart on a real Kubernetes node: repairs, resizes, updates and a restore",
        mode: Mode::Alone,
        seconds: 700,
        needs: &[ROOT, IP, RELEASE, PREVIOUS_RELEASE, API_SERVER, HELM, NODE, S3],
        steps: &["for tool in kubernetes helm node s3; do PATH=$CACHED/$tool/bin:$PATH; done
            export PREVIOUS=$CACHED/release-0.8.0
            DEBIAN=$CACHED/containers tests/kubelet/node.sh target/release tests/kubelet/chart.py"],
    },
    Suite {
        name: "machines",
        about: "other kernels and gVisor, with power cuts, disk errors, and stepped and paused clocks",
        mode: Mode::Alone,
        seconds: 800,
        needs: &[ROOT, RELEASE, GUESTS],
        steps: &["PATH=$CACHED/guests/bin:$CACHED/guests/usr/bin:$PATH KERNELS=$CACHED/kernels \
            tests/machines/run.py target/release"],
    },
    Suite {
        name: "network",
        about: "hosts in network namespaces, with faults between them",
        mode: Mode::Alone,
        seconds: 200,
        needs: &[ROOT, IP, DEBUG],
        steps: &["tests --test integration -- --ignored --nocapture --test-threads 1 network::"],
    },
];

/// Too long for the gate and for `--all`. They run only when they are named.
pub const LONG_SUITES: &[Suite] = &[Suite {
    name: "memory-soak",
    about: "hostile clients and heavy use in 256 MiB and 1 GiB, for 20 minutes; only by name",
    mode: Mode::Alone,
    seconds: 1300,
    needs: &[ROOT, DEBUG, RELEASE],
    steps: &[r#"export CORED_SOAK_SECONDS=${CORED_SOAK_SECONDS:-300}
        export CORED_TEST_BINARY=$PWD/target/release/cored
        for mib in 256 1024; do
          for cores in 2 16; do
            CORED_SOAK_MIB=$mib CORED_SOAK_CORES=$cores \
              tests --test integration memory_soak:: -- --ignored --nocapture
          done
        done"#],
}];
