//! The command lines of `etchctl` and `etchutl`, and the standard input of `etchctl txn`. No command is executed.

use std::io::sink;
use std::rc::Rc;

use etch_cli::{Command, Matches, Program, Streams};
use etch_ctl::fuzzing;

use crate::Target;

/// The input is a command line with spaces between the words. The first word is `utl` for `etchutl`.
pub const COMMANDS: Target = Target {
    name: "commands",
    run: |input| _ = exit_status(input),
    seeds: command_seeds,
    memory: 8 << 20,
};

/// The input is one line of a transaction. `etchctl watch --interactive` splits its lines with the same code.
pub const TXN: Target = Target { name: "txn", run: txn, seeds: txn_seeds, memory: 4 << 20 };

fn exit_status(input: &[u8]) -> u8 {
    let words: Vec<String> = String::from_utf8_lossy(input).split(' ').map(String::from).collect();
    let mut program = match words[0].as_str() {
        "utl" => etch_utl::program("etchutl"),
        _ => etch_ctl::program("etchctl"),
    };
    remove_actions(&mut program.root);
    etch_cli::run(program, &words[1..], &mut Streams { out: &mut sink(), err: &mut sink() })
}

/// Makes a command and all its subcommands do nothing, so that no input can reach a file or a server.
fn remove_actions(command: &mut Command) {
    if let Some(run) = &mut command.run {
        *run = |_| Ok(());
    }
    command.children.iter_mut().for_each(remove_actions);
}

fn command_seeds() -> Vec<Vec<u8>> {
    let seeds = [
        "ctl --endpoints=a:1,\"b:2\" get é --prefix=true --limit 0x10 -wjson",
        "ctl --dial-timeout 1m3.5s watch -iw=json a -- echo -n",
        "ctl mem add m --peer-urls http://a:1 --learner",
        "ctl help lease grant",
        "ctl put -h",
        "ctl __complete get -w json --pre",
        "ctl __complete member l",
        "ctl completion bash",
        "utl snapshot restore a.db --bump-revision=10 --data-dir d",
    ];
    for seed in seeds {
        assert_eq!(exit_status(seed.as_bytes()), 0, "{seed}");
    }
    seeds.map(Vec::from).into()
}

fn txn(input: &[u8]) {
    is_valid(input);
    let words = fuzzing::split(etch_gotext::quote(input).as_bytes()).expect("a quoted word");
    assert!(words.len() == 1 && fuzzing::bytes(&words[0]) == input, "quoting changes a word");
}

/// Whether a line is a comparison or a request.
fn is_valid(line: &[u8]) -> bool {
    // Under this name, the parsers also accept surplus words.
    let program = Rc::new(Program::new("etcdctl", Command::parent("etcdctl", "", Vec::new())));
    let matches =
        Matches { path: String::new(), flags: Vec::new(), args: Vec::new(), dash: None, program };
    // `del` with two keys prints a warning and sleeps for two seconds.
    let may_sleep =
        fuzzing::split(line).is_ok_and(|words| words.len() > 2 && words[0].starts_with('d'));
    fuzzing::comparison(&matches, line).is_ok()
        || !may_sleep && fuzzing::operation(&matches, line).is_ok()
}

fn txn_seeds() -> Vec<Vec<u8>> {
    let seeds = [
        r#"mod("k\x00\377") > "-1""#,
        r#"value(`a"b`) != "\u00e9\U0001f600\n""#,
        r#"lease("é") = "7fffffffffffffff""#,
        r#"put 'a b' "c\t\"d\\" --lease=1f --prev-kv"#,
        "get a z --limit 3 --order=DESCEND --sort-by=KEY --consistency=s --rev=2",
        "g \"\\xff\" --prefix --keys-only",
        "del \u{10fe41}",
    ];
    for seed in seeds {
        assert!(is_valid(seed.as_bytes()), "{seed}");
    }
    seeds.map(Vec::from).into()
}
