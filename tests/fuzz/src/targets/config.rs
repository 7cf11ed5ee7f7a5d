//! The parsers of flags, configuration files and URLs.

use etch_config::Url;

use crate::Target;

/// The input has one command-line argument in each line.
pub const FLAGS: Target = Target { name: "flags", run: flags, seeds: some_flags, memory: 8 << 20 };

/// The input is a configuration file.
pub const FILE: Target = Target { name: "yaml", run: file, seeds: some_files, memory: 64 << 20 };

/// The input is a file for `--env-file`.
pub const ENV_FILE: Target =
    Target { name: "env_file", run: env_file, seeds: some_env_files, memory: 1 << 20 };

/// The input is a URL.
pub const URLS: Target = Target { name: "urls", run: url, seeds: some_urls, memory: 1 << 20 };

/// The input is a file for `--limits-file`.
pub const LIMITS: Target =
    Target { name: "limits", run: limits, seeds: limits_seeds, memory: 64 << 20 };

/// The input is a file in which `etchutl doctor` looks for the settings of a server.
pub const DOCTOR: Target =
    Target { name: "doctor", run: doctor, seeds: doctor_seeds, memory: 64 << 20 };

fn limits(input: &[u8]) {
    let _ = etch_config::limits::parse("limits.yaml", input);
}

fn doctor(input: &[u8]) {
    let _ = etch_utl::fuzzing::settings(input);
}

fn flags(input: &[u8]) {
    let Ok(text) = std::str::from_utf8(input) else { return };
    let args: Vec<String> = text.lines().map(str::to_owned).collect();
    let _ = etch_config::read(&args, None);
}

fn file(input: &[u8]) {
    let Ok(text) = std::str::from_utf8(input) else { return };
    let _ = etch_config::read(&[], Some(text));
}

/// Each variable must keep its value when it is written in quotes and read again.
fn env_file(input: &[u8]) {
    for found in etch_config::parse_env_file(input).assignments {
        let quoted = found.value.replace('\\', "\\\\").replace('"', "\\\"");
        let again = etch_config::parse_env_file(format!("{}=\"{quoted}\"", found.name).as_bytes());
        assert!(matches!(&again.assignments[..], [one] if one.value == found.value), "{found:?}");
    }
}

fn url(input: &[u8]) {
    let Ok(text) = std::str::from_utf8(input) else { return };
    if let Ok(url) = Url::parse(text) {
        let again = Url::parse(&url.to_string());
        assert!(again.is_ok(), "{url} was {text:?}");
        let _ = (url.is_tls(), url.is_unix(), url.socket_path(), url.split_host());
        let _ = etch_config::urls::check_bind(std::slice::from_ref(&url));
        let _ = etch_config::urls::check_host_given(&[url]);
    }
    let _ = etch_config::urls::parse_list(text);
}

fn some_flags() -> Vec<Vec<u8>> {
    [
        "--name=one\n--data-dir\n/data\n--listen-client-urls=http://127.0.0.1:2379,unix://a:1",
        "-auto-compaction-retention=5m\n--quota-backend-bytes=0x10\n--pre-vote=false\n--cors=*,a",
        "--experimental-x\n--initial-cluster=a=http://a:1,b=http://b:2\n--heartbeat-interval=1_0",
        "--feature-gates=LeaseCheckpoint=true\n--snapshot-count=10\n--log-outputs=stderr,/x\n--",
    ]
    .map(|text| text.as_bytes().to_vec())
    .into()
}

fn some_files() -> Vec<Vec<u8>> {
    [
        "name: one\ndata-dir: /data\nlisten-client-urls: http://127.0.0.1:2379\npre-vote: yes\n",
        "client-transport-security:\n  cert-file: a\n  client-cert-auth: true\nsnapshot-count: 1e3\n",
        "{\"name\": \"x\", \"cors\": \"*\", \"quota-backend-bytes\": 123, \"log-outputs\": [\"a\"]}",
        "a: &x [1, 2]\nb: *x\nc: !!binary aGk=\nd: |\n  text\ne: {f: [g, {h: ~}]}\n",
    ]
    .map(|text| text.as_bytes().to_vec())
    .into()
}

fn some_env_files() -> Vec<Vec<u8>> {
    [
        "# note\\\n; note\r\nETCD_NAME = é \r\nETCD_DATA_DIR='/a b' \"\\$c\\d\"e\n",
        "\u{feff}A=b\nexport B=c # note\nETCD_CORS=a,\\\n b\nC=\"d\nETCD_NAME=e",
    ]
    .map(Vec::from)
    .into()
}

fn some_urls() -> Vec<Vec<u8>> {
    ["http://127.0.0.1:2379", "https://[::1]:2380/", "unix://a:1", "unixs:///tmp/x", "http://a%20b"]
        .map(|text| text.as_bytes().to_vec())
        .into()
}

fn limits_seeds() -> Vec<Vec<u8>> {
    let yaml = "limits:\n- &a\n  name: jobs\n  user: batch\n  requests-per-second: 1e3\n  bytes-per-second: 10MiB\n\
                - <<: *a\n  name: more\n  certificate: c\n- prefix: /é/\n  stored-bytes: 1.5GB\n  watchers: 0x10\n";
    let seeds: Vec<Vec<u8>> = vec![
        yaml.into(),
        format!("\u{feff}{yaml}").encode_utf16().flat_map(u16::to_le_bytes).collect(),
        br#"{"limits":[{"address":"10.0.1.0/24","watchers":5},{"address":"::1","watchers":1}]}"#
            .into(),
    ];
    for seed in &seeds {
        etch_config::limits::parse("seed", seed).expect("a valid seed");
    }
    seeds
}

fn doctor_seeds() -> Vec<Vec<u8>> {
    let seeds = [
        "name: one\nquota-backend-bytes: 8GiB\nenable-v2: yes\nlog-outputs: [a]\n",
        "kind: Pod\ncommand: [\"etcd\",'--name=é',--snapshot-count,1e3]\nenv:\n- name: ETCD_DEBUG\n  value: \"on\"\n",
        "[Service]\n; note\nEnvironment=\"ETCD_NAME=a\"\nExecStart=sh -c \"etcd '--max-wals 0x5' -debug\" \\\n --cors=a,b\n",
        "# note\nDAEMON_ARGS=\"--name a --quota-backend-bytes=1_000\"\nexport ETCD_DATA_DIR='/a b'\n",
    ];
    for seed in seeds {
        etch_utl::fuzzing::settings(seed.as_bytes()).expect(seed);
    }
    seeds.map(Vec::from).into()
}
