//! The commands, flags and help of `etch archive`. The tool is separate because `etchctl` never
//! opens a database and `etchutl` never opens a socket.

#![forbid(unsafe_code)]

// In place of the standard macros, which panic if a non-blocking pipe is full.
#[macro_use(eprintln)]
extern crate etch_cli;

mod delete;
mod diff;
mod keys;
mod list;
mod put_back;
mod restore;
mod signals;
mod tool;
mod verify;

use etch_cli::{Args, Command, Flag, Program, Streams};

/// Runs `etch archive` and returns the exit status. `words` are the arguments, without the program
/// name.
pub fn run(words: &[String]) -> u8 {
    // Prefix a relative time such as `-10m` with a space, so that it is not parsed as a flag.
    let is_moment = |word: &str| {
        word.strip_prefix('-').is_some_and(|rest| rest.starts_with(|c: char| c.is_ascii_digit()))
    };
    let words: Vec<String> = words
        .iter()
        .map(|word| if is_moment(word) { format!(" {word}") } else { word.clone() })
        .collect();
    let mut out = etch_cli::stdio::stdout();
    let mut err = etch_cli::stdio::stderr();
    etch_cli::run(program(), &words, &mut Streams { out: &mut out, err: &mut err })
}

/// The tree of commands.
pub fn program() -> Program {
    let root = Command::parent(
        "archive",
        "Lists, restores and verifies the continuous backup of a cluster.",
        commands(),
    );
    let flags = vec![
        Flag::text(
            "archive-url",
            "",
            "s3://BUCKET/PREFIX or file:///DIRECTORY (default: ETCD_ARCHIVE_URL)",
        ),
        Flag::text(
            "archive-key-file",
            "",
            "file with the archive's keys (default: ETCD_ARCHIVE_KEY_FILE)",
        ),
        Flag::switch(
            "archive-unencrypted",
            "the archive has no key (default: ETCD_ARCHIVE_UNENCRYPTED)",
        ),
        Flag::switch(
            "archive-instance-credentials",
            "without keys in AWS_* variables, ask the cloud's metadata address (default: ETCD_ARCHIVE_INSTANCE_CREDENTIALS)",
        ),
        Flag::switch(
            "archive-single-writer",
            "the store does not support conditional writes (default: ETCD_ARCHIVE_SINGLE_WRITER)",
        ),
        Flag::switch(
            "archive-read-only",
            "never change the archive (default: ETCD_ARCHIVE_READ_ONLY)",
        ),
    ];
    Program::new("etch archive", root.long(ABOUT).persistent(flags))
}

fn commands() -> Vec<Command> {
    let timeline = || {
        Flag::uint32(
            "timeline",
            0,
            "use this timeline and its ancestors; needed if the archive has several histories",
        )
    };
    let work_dir = || {
        Flag::text(
            "work-dir",
            "",
            "directory with room for the database (default: TMPDIR, or else /tmp)",
        )
    };
    let prefix = || {
        Flag::texts(
            "prefix",
            "only keys with this prefix, in which /*/ is any one element of a path; may be repeated",
        )
    };
    // The name `--key` is taken by the flag for the TLS client key.
    let exact_key = || {
        Flag::texts(
            "exact-key",
            "only this key, in addition to the keys of --prefix; may be repeated",
        )
    };
    let put_back_flags = vec![
        prefix(),
        exact_key(),
        Flag::switch("overwrite", "also put back keys that have another value"),
        Flag::switch("delete-extra", "also delete keys that did not exist at the moment"),
        Flag::switch("apply", "carry out the plan"),
        Flag::int(
            "unchanged-since",
            0,
            "plan with the cluster's keys at this revision, and skip the keys that have changed since then",
        ),
        timeline(),
        work_dir(),
    ];
    let of_client = etch_ctl::global_flags().into_iter().map(Flag::hidden);
    vec![
        Command::new("list", "Shows the timelines, and which moments each can restore", list::run)
            .args(Args::None)
            .flags(vec![Flag::text("write-out", "simple", "the output format (simple, json)").short('w').values(&["simple", "json"])]),
        Command::new("restore <moment> --output <file>", "Writes a snapshot file of a moment", restore::run)
            .long(RESTORE)
            .example("  etch archive restore 2026-12-27T10:51:00Z --output shop.db")
            .args(Args::Exactly(1))
            .flags(vec![
                Flag::text("output", "", "the snapshot file, which must not exist").required(),
                Flag::switch("keep-revision", "keep the revision and the history, for inspection only; clients of a cluster restored from this file can miss changes"),
                timeline(),
            ]),
        Command::new("diff <moment> <moment>", "Shows the keys that differ between two moments", diff::run)
            .example("  etch archive diff -20m latest --prefix '/registry/*/shop/'")
            .args(Args::Exactly(2))
            .flags(vec![prefix(), exact_key(), Flag::switch("values", "also show the values"), timeline(), work_dir()]),
        Command::new("put-back <moment> (--prefix <prefix> | --exact-key <key>)", "Puts the keys of a moment back into a running cluster", put_back::run)
            .long(PUT_BACK)
            .example("  etch archive put-back rev:990411 --prefix '/registry/*/shop/' --exact-key /registry/namespaces/shop")
            .args(Args::Exactly(1))
            .flags(put_back_flags.into_iter().chain(of_client).collect()),
        Command::new("verify", "Runs a trial restore", verify::run)
            .long(VERIFY)
            .args(Args::None)
            .flags(vec![
                Flag::switch("accept", "accept the newest base snapshot as correct although it is suspect"),
                Flag::switch("all", "verify all base snapshots, not only the snapshots since the last trial restore"),
                timeline(),
                work_dir(),
            ]),
        Command::new("delete <timeline>", "Deletes a timeline", delete::run)
            .long(DELETE)
            .args(Args::Exactly(1))
            .flags(vec![Flag::switch("apply", "delete it"), Flag::switch("force", "allow deleting the current timeline")]),
    ]
}

const ABOUT: &str = "Lists, restores and verifies the continuous backup of a cluster.

A moment is latest, rev:N, a time with a zone such as 2026-12-27T10:51:00Z, or a relative time such as -10m.
The endpoint, region and keys of S3 are in the usual AWS_* variables.";

const RESTORE: &str = "Writes a snapshot file of a moment, with its users and leases and without alarms, for
`etchctl cluster init --snapshot`, `etchutl snapshot restore` or etcdutl. The command needs no running cluster.

The revision is raised above every revision in the archive, and the history is compacted, so that clients read everything again.";

const PUT_BACK: &str = "Creates the keys that existed at a moment and are missing in a running cluster of etch or etcd.
Without --apply, the command only shows the plan. It connects as etchctl does: with --endpoints, --cacert, --cert, --key and
--user, or the ETCDCTL_* variables.

The keys get new revisions, and watchers see ordinary events. A key that changes meanwhile, or that the cluster refuses,
is reported and left alone, and the exit status is then 1. A key whose lease has ended is skipped. The command is not
atomic. A signal stops the command after the running transaction, and the command then prints how to continue.";

const VERIFY: &str = "Replays the log from each base snapshot to the next, and compares the result with the data of the live member
at that point. Then the command replays the log to its end, checks that no older object is missing, and stores the result in the archive.
The result is not stored if the key file does not decrypt an object, since the members may have its key.
The exit status is 1 if the trial restore fails, or if some moment within the retention cannot be restored.

A base snapshot that differs is marked as suspect. Restores skip it, and later trials begin at the last good snapshot.";

const DELETE: &str = "Deletes a timeline, such as the timeline of another cluster at the same URL. Without --apply, the command only
shows what would be lost. The current timeline, which has the latest state, also needs --force. A cluster that still writes to
the deleted timeline begins a new timeline.";
