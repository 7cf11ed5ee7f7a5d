//! Propagates the panic of a task to its thread.

use tokio::task::JoinSet;

/// Propagates the first panic among `tasks`, and never returns. Without its tasks, the thread would
/// still accept requests but answer none.
pub async fn panic_with(tasks: &mut JoinSet<()>) {
    while let Some(ended) = tasks.join_next().await {
        if let Err(error) = ended
            && let Ok(panic) = error.try_into_panic()
        {
            std::panic::resume_unwind(panic);
        }
    }
    std::future::pending().await
}

#[cfg(test)]
mod tests {
    use tokio::runtime::{Builder, LocalOptions};

    use super::*;

    #[test]
    #[should_panic(expected = "an invariant is broken")]
    fn a_thread_does_not_go_on_without_its_tasks() {
        let runtime = Builder::new_current_thread().build_local(LocalOptions::default());
        runtime.expect("a runtime").block_on(async {
            let mut tasks: JoinSet<()> = JoinSet::new();
            tasks.spawn_local(async {});
            tasks.spawn_local(async { panic!("an invariant is broken") });
            panic_with(&mut tasks).await;
        });
    }
}
