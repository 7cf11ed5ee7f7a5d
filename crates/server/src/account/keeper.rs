//! The thread `limits`: it measures the memory in use, and reads the limits file again when it changes. Not here: how
//! both are used (`memory`, `budgets`).

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant, SystemTime};
use std::{fs, thread};

use etch_host::{log_info, log_warn};

use crate::member::Member;
use crate::memory::LOOK;

/// Time between two looks at the file.
const FILE: Duration = Duration::from_secs(1);
/// While less than half of the memory is in use, it is looked at less often by this factor.
const AT_EASE: u32 = 5;

/// Starts the thread, if there is memory to look at, or a limits file at this path. It ends with the member.
pub fn keep(member: &Arc<Member>, limits_file: &str) -> Result<(), String> {
    if member.memory.limit() == 0 && !member.accounts.budgets.have_a_file() {
        return Ok(());
    }
    let (member, path) = (Arc::downgrade(member), limits_file.to_owned());
    let keeper = thread::Builder::new().name("limits".into()).spawn(move || run(&member, &path));
    keeper.map(drop).map_err(|error| error.to_string())
}

fn run(member: &Weak<Member>, limits_file: &str) {
    let mut file = Instant::now();
    for number in 0.. {
        let Some(member) = member.upgrade() else { return };
        let memory = &member.memory;
        memory.look(number);
        if file.elapsed() >= FILE {
            file = Instant::now();
            if !is_just_emptied(limits_file, SystemTime::now()) {
                reload(&member);
            }
        }
        let is_at_ease = memory.used() < memory.limit() / 2 || memory.limit() == 0;
        drop(member);
        thread::sleep(if is_at_ease { LOOK * AT_EASE } else { LOOK });
    }
}

/// Whether a file may be about to be written: some editors empty it first, and an empty one would lift all limits until
/// the next look.
fn is_just_emptied(path: &str, now: SystemTime) -> bool {
    fs::metadata(path).is_ok_and(|file| {
        let age = file.modified().ok().and_then(|changed| now.duration_since(changed).ok());
        file.len() == 0 && age.is_some_and(|age| age < FILE)
    })
}

fn reload(member: &Member) {
    match member.accounts.budgets.reload() {
        Ok(false) => {}
        Ok(true) => log_info!(member.log, "read the limits file again"),
        Err(why) => {
            log_warn!(member.log, "the limits file is wrong; the limits stay as they were", "error" => why);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_empty_file_counts_only_after_a_while() {
        let path = std::env::temp_dir().join(format!("etch-emptied-{}", std::process::id()));
        let name = path.to_str().expect("UTF-8");
        fs::write(&path, "").expect("written");
        let changed = fs::metadata(&path).and_then(|file| file.modified()).expect("a time");
        assert!(is_just_emptied(name, changed + FILE / 2));
        assert!(!is_just_emptied(name, changed + FILE));
        fs::write(&path, "limits: []").expect("written");
        assert!(!is_just_emptied(name, changed + FILE / 2));
        fs::remove_file(&path).expect("removed");
        assert!(!is_just_emptied(name, changed + FILE / 2), "that is for the reader to say");
    }
}
