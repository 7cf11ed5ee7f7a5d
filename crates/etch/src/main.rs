//! The `etch` binary. The program name and the first argument select the server, a tool or a proxy.

mod certs;
mod ctl;
mod demo;
mod hints;
mod memory;
mod panics;
#[cfg(test)]
mod reference;
mod server;
mod signals;
mod text;
mod tool;

use std::path::Path;
use std::process::ExitCode;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    signals::as_in_go();
    demo::end_with_parent();
    if let Some(commit) = option_env!("ETCH_GIT_SHA") {
        etch_config::set_git_sha(commit);
    }
    // Only this crate is compiled with the flag that makes the program static.
    if cfg!(target_feature = "crt-static") {
        etch_net::disable_nss();
    }
    let mut args: Vec<String> =
        std::env::args_os().map(|arg| arg.to_string_lossy().into_owned()).collect();
    let component = part(&args);
    let checked = match component {
        Component::Ctl(..) | Component::LockGuard | Component::Help => Ok(()),
        Component::Server => text::check_arguments().and_then(|()| text::check_variables("")),
        Component::Archive(_) => {
            text::check_arguments().and_then(|()| text::check_variables("archive-"))
        }
        _ => text::check_arguments(),
    };
    if let Err(why) = checked {
        eprintln!("Error: {why}");
        return ExitCode::FAILURE;
    }
    let name = args.first().map(Path::new).and_then(Path::file_name).unwrap_or_default();
    if !name.as_encoded_bytes().starts_with(b"etcd") {
        etch_cli::layout::fit_terminal();
    }
    match component {
        Component::Utl(name, words) => return ExitCode::from(etch_utl::run(name, words)),
        Component::Archive(words) => return ExitCode::from(etch_archive_tool::run(words)),
        Component::Certs(words) => return tool::run(certs::program(), words),
        Component::Demo(words) => return tool::run(demo::program(), words),
        Component::Ctl(name, skip) => {
            memory::allow_huge_pages();
            return ExitCode::from(etch_ctl::run(
                ctl::program(name),
                std::env::args_os().skip(skip),
            ));
        }
        Component::LockGuard => {
            memory::allow_huge_pages();
            return ExitCode::from(etch_ctl::run_lock_guard());
        }
        Component::Proxy(name, words) => {
            prepare_service();
            return ExitCode::from(etch_proxy::run(name, words));
        }
        Component::Help => args[1] = "--help".to_owned(),
        Component::Server => prepare_service(),
    }
    let env: Vec<(String, String)> = std::env::vars_os()
        .map(|(key, value)| {
            (key.to_string_lossy().into_owned(), value.to_string_lossy().into_owned())
        })
        .collect();
    let code = server::run(&args, &env);
    etch_os::logging::flush();
    code
}

/// Prepares the process for running the server or a proxy.
fn prepare_service() {
    panics::install_hook();
    signals::reap();
    memory::give_back();
    etch_os::threads::read_environment();
}

/// The component that the program name and the first argument select.
#[derive(Debug, PartialEq, Eq)]
enum Component<'a> {
    Server,
    /// `etch help`, which is `etch --help`.
    Help,
    /// `etchutl`, with the program name for help and messages, and the arguments.
    Utl(&'static str, &'a [String]),
    /// `etch archive`: its arguments.
    Archive(&'a [String]),
    /// `etch certs`: its arguments.
    Certs(&'a [String]),
    /// `etch demo`: its arguments.
    Demo(&'a [String]),
    /// `etchctl`, with the program name for help and messages, and the number of arguments to skip.
    /// The tool reads the remaining arguments as raw bytes, since keys need not be UTF-8.
    Ctl(&'static str, usize),
    /// The process that `etchctl lock` starts to run its command.
    LockGuard,
    /// `gateway` or `grpc-proxy`: the program's name for help and messages, and all arguments.
    Proxy(&'static str, &'a [String]),
}

fn part(args: &[String]) -> Component<'_> {
    let name = args.first().map(Path::new).and_then(Path::file_name).and_then(|name| name.to_str());
    let name = name.unwrap_or_default();
    // Match the program name by prefix, because copies of the tools often have their version appended to the
    // name.
    let tools = ["etcdutl", "etchutl", "etcdctl", "etchctl"];
    let name = tools.into_iter().find(|tool| name.starts_with(*tool)).unwrap_or(name);
    let words = args.get(1..).unwrap_or_default();
    match (name, words.first().map_or("", String::as_str)) {
        (etch_ctl::LOCK_GUARD_NAME, _) => Component::LockGuard,
        ("etcdutl", _) => Component::Utl("etcdutl", words),
        ("etchutl", _) => Component::Utl("etchutl", words),
        (_, "utl") => Component::Utl("etch utl", &words[1..]),
        ("etcdctl", _) => Component::Ctl("etcdctl", 1),
        ("etchctl", _) => Component::Ctl("etchctl", 1),
        (_, "ctl") => Component::Ctl("etch ctl", 2),
        (_, "archive") => Component::Archive(&words[1..]),
        (_, "certs") => Component::Certs(&words[1..]),
        (_, "demo") => Component::Demo(&words[1..]),
        ("etcd", "gateway" | "grpc-proxy") => Component::Proxy("etcd", words),
        (_, "gateway" | "grpc-proxy") => Component::Proxy("etch", words),
        ("etch", "help") => Component::Help,
        _ => Component::Server,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(args: &[&str]) -> Vec<String> {
        args.iter().map(|arg| (*arg).to_owned()).collect()
    }

    #[test]
    fn the_name_or_the_first_word_says_which_program() {
        let status = words(&["snapshot", "status"]);
        let gateway = words(&["gateway", "start"]);
        let grpc_proxy = words(&["grpc-proxy", "start"]);
        let rows: &[(&[&str], Component<'_>)] = &[
            (&["/usr/bin/etcdutl", "snapshot", "status"], Component::Utl("etcdutl", &status)),
            (&["etchutl"], Component::Utl("etchutl", &[])),
            (&["etch", "utl", "snapshot", "status"], Component::Utl("etch utl", &status)),
            (&["/usr/bin/etcdctl", "get", "x"], Component::Ctl("etcdctl", 1)),
            (&["/usr/local/bin/etcdctl-3.6.5", "get", "x"], Component::Ctl("etcdctl", 1)),
            (&["etcdutl.v3", "snapshot", "status"], Component::Utl("etcdutl", &status)),
            (&["/bin/etcd", "gateway", "start"], Component::Proxy("etcd", &gateway)),
            (&["etch", "gateway", "start"], Component::Proxy("etch", &gateway)),
            (&["etcd", "grpc-proxy", "start"], Component::Proxy("etcd", &grpc_proxy)),
            (&["etch", "grpc-proxy", "start"], Component::Proxy("etch", &grpc_proxy)),
            (&["etch", "ctl"], Component::Ctl("etch ctl", 2)),
            (&["etch", "archive"], Component::Archive(&[])),
            (&["bin/etch", "help"], Component::Help),
            (&["etcd", "help"], Component::Server),
            (&["etcd"], Component::Server),
            (&["etch", "--name", "ctl"], Component::Server),
            (&["/usr/bin/etcd", "--version"], Component::Server),
            (&[], Component::Server),
        ];
        for (args, want) in rows {
            assert_eq!(part(&words(args)), *want, "{args:?}");
        }
    }
}
