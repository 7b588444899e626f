//! Watches the lasting tasks of a node or a coordinator.

use pomona_common::lasting;
use tokio::task::JoinSet;

/// Replaces `tasks` with one task that owns them, ends when all have ended, and ends the process if one panics.
pub fn end_process_on_panic(tasks: &mut JoinSet<()>) {
    let mut watched = std::mem::take(tasks);
    tasks.spawn(async move {
        while let Some(ended) = watched.join_next().await {
            if ended.is_err_and(|error| error.is_panic()) {
                lasting::end_process();
            }
        }
    });
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use pomona_common::lasting::{EXIT_PANICKED, EndOnPanic};

    use super::*;

    const CASE_VARIABLE: &str = "POMONA_TEST_TASK";

    async fn run_case(case: &str) {
        let (mut tasks, mut nested) = (JoinSet::new(), JoinSet::<()>::new());
        tasks.spawn(async {});
        match case {
            "task" => drop(tasks.spawn(async { panic!("planted") })),
            "nested" => drop(nested.spawn(async {
                let _lasting = EndOnPanic;
                tokio::task::yield_now().await;
                panic!("planted");
            })),
            "thread" => {
                let thread = std::thread::spawn(|| {
                    let _lasting = EndOnPanic;
                    panic!("planted");
                });
                assert!(thread.join().is_err());
            }
            "request" => drop(nested.spawn(async { panic!("planted") })),
            _ => {
                let task = tasks.spawn(async {
                    let _lasting = EndOnPanic;
                    std::future::pending::<()>().await;
                });
                tokio::task::yield_now().await;
                task.abort();
            }
        }
        end_process_on_panic(&mut tasks);
        while tasks.join_next().await.is_some() {}
        while nested.join_next().await.is_some() {}
    }

    /// Runs itself again for each case, since the process ends.
    #[tokio::test]
    async fn only_a_panic_of_a_lasting_task_ends_the_process() {
        if let Ok(case) = std::env::var(CASE_VARIABLE) {
            return run_case(&case).await;
        }
        for (case, status) in [
            ("task", EXIT_PANICKED),
            ("nested", EXIT_PANICKED),
            ("thread", EXIT_PANICKED),
            ("request", 0),
            ("cancelled", 0),
        ] {
            let mut child = Command::new(std::env::current_exe().unwrap());
            child.arg("only_a_panic_of_a_lasting_task_ends_the_process");
            let output = child.env(CASE_VARIABLE, case).output().unwrap();
            assert_eq!(output.status.code(), Some(status), "{case}");
        }
    }
}
