//! `etch archive restore`: writes a snapshot file of a point in history.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::{self, Path};
use std::time::Duration;

use etch_archive::{Restored, format_time};
use etch_cli::{Failure, Matches, print_line};
use etch_disk::fs::sync_dir_above;
use etch_gotext as go;

use crate::tool::{Tool, fail, now_ms, workspace_in};

pub fn run(matches: &Matches) -> Result<(), Failure> {
    let given = Path::new(matches.text("output"));
    let failed = |why| fail(go::io_error("write", given, &why));
    let output = path::absolute(given).map_err(failed)?;
    let check_new = || match output.symlink_metadata() {
        Ok(_) => {
            Err(fail(format!("{} exists; remove it, or give another --output", given.display())))
        }
        Err(why) if why.kind() == ErrorKind::NotFound => Ok(()),
        Err(why) => Err(failed(why)),
    };
    check_new()?;
    let tool = Tool::open(matches)?;
    let target = tool.locate(&matches.args[0])?;
    let dir = output.parent().unwrap_or(&output);
    let (_temporary, at) = workspace_in(dir.into())?;
    let raise_at_ms = (!matches.is_on("keep-revision")).then(now_ms);
    let restored = tool.archive.restore(&target, raise_at_ms, &at, &mut tool.meter());
    let restored = restored.map_err(|error| tool.failed(error))?;
    File::open(&at.path).and_then(|file| file.sync_all()).map_err(failed)?;
    check_new()?;
    fs::rename(&at.path, &output).map_err(failed)?;
    let synced = sync_dir_above(at.disk.as_ref(), dir).map_err(failed);
    let done = synced.and_then(|()| report(given, target.timeline.number, restored));
    // The file would block the next attempt. A silent failure only means that the reader of the
    // report has left, as `head` does.
    if done.as_ref().is_err_and(|failure| !failure.text.is_empty()) {
        let _ = fs::remove_file(&output);
    }
    done
}

fn report(file: &Path, timeline: u32, Restored { mark, raised }: Restored) -> Result<(), Failure> {
    let file = file.display();
    let time = format_time(mark.time_ms);
    print_line(&format!(
        "{file} has revision {} of timeline {timeline}, written by {time}.",
        mark.revision
    ))?;
    raised.map_or(Ok(()), |raised| {
        print_line(&format!("The revision is raised to {raised}, and the history is compacted."))
    })?;
    let age = go::duration(Duration::from_secs(now_ms().saturating_sub(mark.time_ms) / 1000));
    print_line(&format!("Its data is {age} old."))
}
