//! The commands of `etch certs`, which create the files that `--certs-dir` reads.

mod request;
mod store;
mod x509;

use std::path::Path;

use anyhow::{Result, anyhow, bail};
use etch_cli::{Args, Command, Flag, Matches, Program, columns};
use etch_tls::certs_dir::{self, CA_CERT, CA_KEY, Kind, Paths};

use self::request::{Requests, check_name, extra_hosts, members, requests};
use self::store::{MEMBERS, Owner, SETTINGS, Store};
use self::x509::{Certificate, check_days};
use crate::tool::{failure, say};

const CREATE: &str = "Creates a CA, and certificates for members, root and other users.

If the members have https:// URLs, the command also writes two files for their service: `members` is the member list for
/etc/etcd/members, and `etcd.env` has the settings for /etc/default/etcd. Each new user gets a file `endpoints`,
with port 2379 of each host in `members`.";

/// The tree of commands.
pub fn program() -> Program {
    let host = Flag::list("host", &[], "further DNS names or IP addresses of these members");
    let new = vec![
        Flag::int(
            "days",
            0,
            "days for which the certificates are valid (default: as long as the CA for members, and 365 for users)",
        ),
        host.clone(),
        Flag::text("members-file", "", "file with the members, as for --auto-join-file"),
        Flag::list("user", &[], "users that get a certificate"),
    ];
    let reissue =
        Flag::switch("reissue", "use a name again, although its earlier certificate is valid too");
    let commands = vec![
        Command::new(
            "create [NAME=URL...]",
            "Creates a CA, and certificates for members, root and other users",
            |m| create(m).map_err(failure),
        )
        .long(CREATE)
        .example("  etch certs create m1=https://10.0.0.11:2380 m2=https://10.0.0.12:2380 m3=https://10.0.0.13:2380\n  etch certs create --members-file members --user shop")
        .flags(new.clone()),
        Command::new(
            "add [NAME=URL...]",
            "Creates certificates for more members and users, and keeps those that exist",
            |m| add(m).map_err(failure),
        )
        .example("  etch certs add m4=https://10.0.0.14:2380\n  etch certs add --user billing")
        .flags([new, vec![reissue]].concat()),
        Command::new(
            "renew [NAME...]",
            "Replaces these certificates, or all, with new ones for the same keys",
            |m| renew(m).map_err(failure),
        )
        .flags(vec![
            Flag::int(
                "days",
                0,
                "days for which the certificates are valid (default: as long as the CA for members, and the same lifetime as before for users)",
            ),
            host,
        ]),
        Command::new(
            "list",
            "Lists the certificates, and fails if one has expired or cannot be read",
            |m| list(m).map_err(failure),
        )
        .args(Args::None),
    ];
    let dir = Flag::text("dir", "certs", "directory of the CA");
    let about = "Creates a certificate authority (CA), and certificates for members and users.\n\
        Each member and user gets a directory, which is the value for its --certs-dir.";
    Program::new("etch certs", Command::parent("certs", about, commands).persistent(vec![dir]))
}

fn dir(matches: &Matches) -> &Path {
    Path::new(matches.text("dir"))
}

/// The value of `--days`, if it is given.
fn days(matches: &Matches) -> Result<Option<i64>> {
    matches.is_given("days").then(|| check_days(matches.number("days"))).transpose()
}

fn create(matches: &Matches) -> Result<()> {
    let members = members(matches)?;
    let requests = requests(matches, &members, &["root"])?;
    let days = days(matches)?;
    Store::create(dir(matches))?;
    let store = Store::open(dir(matches))?;
    let has_tls = !members.is_empty() && members.iter().all(|(_, url)| url.starts_with("https://"));
    // Do not write the member list and the settings if a member or user has the name of one of these files,
    // because its directory has the same path.
    if has_tls && !requests.contains_key(MEMBERS) && !requests.contains_key(SETTINGS) {
        store.write_settings(&members)?;
    }
    let added = add_missing(&store, &requests, days)?;
    let key = store.dir.join(CA_KEY);
    say(&format!("Made a CA. Keep {} secret, and off the members.\n{added}", key.display()))
}

fn add(matches: &Matches) -> Result<()> {
    let requests = requests(matches, &members(matches)?, &[])?;
    let days = days(matches)?;
    if requests.is_empty() {
        bail!("give NAME=URL, --members-file or --user");
    }
    let store = Store::open(dir(matches))?;
    let used = store.record_names()?;
    for name in requests.keys().filter(|name| used.contains(*name)) {
        if !matches.is_on("reissue") && !certs_dir::has_entry(&store.dir.join(name))? {
            bail!(
                "{name} has had a certificate before, which would work like the new one: choose another name. If \
                 nobody else can have the old private key, or you are replacing the CA, add --reissue"
            );
        }
    }
    say(&add_missing(&store, &requests, days)?)
}

/// Creates the requested certificates that do not exist yet. Returns the output instead of printing
/// it, so that a closed pipe cannot interrupt the work.
fn add_missing(store: &Store, requests: &Requests, days: Option<i64>) -> Result<String> {
    let exists = |name: &str| certs_dir::has_entry(&store.dir.join(name));
    for (name, (kind, subject)) in requests {
        if !exists(name)? {
            continue;
        }
        let Owner { kind: has, cert, paths, .. } = store.owner(name)?;
        let renew = format!("etch certs renew {name}");
        let why = if has != *kind || cert.subject.common_name != subject.common_name {
            format!("is not for the {} {name}", kind.name())
        } else if let Some(host) = subject.hosts.difference(&cert.subject.hosts).next() {
            format!("lacks {host}: run `{renew} --host {host}`")
        } else if !cert.is_current {
            format!("has expired or is not valid yet: run `{renew}`")
        } else {
            continue;
        };
        bail!("{} exists, and {why}", paths.cert);
    }
    let mut lines = Vec::new();
    for (name, (kind, subject)) in requests {
        let verb = match exists(name)? {
            true => "Kept",
            false => store.add(name, *kind, subject, days).map(|()| "Made")?,
        };
        let dir = store.dir.join(name);
        lines.push(format!("{verb} {} for the {} {name}.", dir.display(), kind.name()));
    }
    Ok(lines.join("\n"))
}

fn renew(matches: &Matches) -> Result<()> {
    let hosts = extra_hosts(matches)?;
    let new_days =
        Some(matches.number("days")).filter(|days| *days != 0).map(check_days).transpose()?;
    let store = Store::open(dir(matches))?;
    let known = store::names(&store.dir)?;
    if known.is_empty() {
        bail!("{} has no members or users", store.dir.display());
    }
    let names = if matches.args.is_empty() { &known } else { &matches.args };
    let mut renewed = Vec::new();
    for name in names {
        check_name(name)?;
        if !known.contains(name) {
            let path = store.dir.join(name);
            bail!(
                "there is no directory {}; the known names are {}",
                path.display(),
                known.join(", ")
            );
        }
        let Owner { kind, paths, cert: Certificate { mut subject, days, .. }, key } =
            store.owner(name)?;
        if kind == Kind::User && !hosts.is_empty() {
            bail!("--host is only for members, and {name} is a user");
        }
        subject.hosts.extend(hosts.clone());
        let days = new_days.or((kind == Kind::User).then_some(days));
        renewed.push((paths, store.authority.issue(kind, &subject, &key, days)?));
    }
    // The old certificates remain valid, and may be from another CA than the new ones.
    store.record_names()?;
    renewed.iter().try_for_each(|(paths, cert)| store.write_certificates(paths, cert))?;
    store.record_names()?;
    say(&format!("Renewed {}. Copy their *.crt files to where they are used.", names.join(", ")))
}

fn list(matches: &Matches) -> Result<()> {
    let dir = dir(matches);
    let cas = store::read_certificates(&dir.join(CA_CERT))?;
    let mut all: Vec<_> =
        cas.iter().map(|ca| (ca.subject.common_name.clone(), "CA", ca.clone())).collect();
    let is_of_one_owner = Paths::find(dir, &[Kind::Member, Kind::User]).is_ok();
    let mut problems = Vec::new();
    for name in if is_of_one_owner { vec![".".to_owned()] } else { store::names(dir)? } {
        match Owner::read(&dir.join(&name), &cas) {
            Ok(owner) => all.push((name, owner.kind.name(), owner.cert)),
            Err(why) => problems.push(why.to_string()),
        }
    }
    let mut rows = Vec::new();
    for (name, kind, cert) in all {
        if !cert.is_current {
            problems.push(format!("the certificate of {name} has expired or is not valid yet"));
        }
        let expires = cert.expires();
        rows.push(vec![name, kind.into(), expires, Vec::from_iter(cert.subject.hosts).join(",")]);
    }
    say(columns::left_aligned(&["NAME", "KIND", "EXPIRES", "HOSTS"], rows).trim_end())?;
    if problems.is_empty() { Ok(()) } else { Err(anyhow!(problems.join("; "))) }
}
