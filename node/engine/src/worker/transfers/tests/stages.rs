//! Up to three workers prefill a prompt together, over copies of their sockets.

use pomona_common::request::stage::Stage;
use pomona_common::{FinishReason, NodeId, Task};
use pomona_sched::SequenceId;

use super::*;

/// Engines in the order of their stages. The last one answers.
struct Replicas {
    engines: Vec<Engine>,
    /// The sequence of each one's stage.
    stages: Vec<SequenceId>,
    request: Request,
    /// Tokens that the answering row had when its restore ended.
    restored: Option<u32>,
    folder: TempDir,
    links: usize,
}

impl Replicas {
    /// As many as the model has layers, up to three.
    fn new(model: &TempDir, decoder: Engine) -> Self {
        let helpers = (1..layers(&decoder).min(3)).map(|_| new_engine(model));
        let mut engines: Vec<Engine> = helpers.collect();
        engines.push(decoder);
        Self {
            engines,
            stages: Vec::new(),
            request: shared_turn(),
            restored: None,
            // The path of a socket has at most 104 bytes on macOS.
            folder: tempfile::tempdir_in("/tmp").unwrap(),
            links: 0,
        }
    }

    fn decoder(&mut self) -> &mut Engine {
        self.engines.last_mut().unwrap()
    }

    /// Starts the request, and on its cue the stages. `arrange` may change the request's sockets.
    fn start(&mut self, arrange: impl FnOnce(&mut Self, &mut Vec<String>)) {
        let count = self.engines.len();
        let mut sockets: Vec<String> = (0..count).map(|index| self.link(index, 0)).collect();
        arrange(self, &mut sockets);
        let request = self.request.clone();
        let decoder = self.decoder();
        let id = start_with(decoder, request, sockets);
        decoder.worker.work().unwrap();
        assert_eq!(decoder.worker.transfers.restores.take_awaiting_stages(), [id]);
        let layers = layers(decoder);
        for index in 0..count {
            let stage = Stage {
                first_layer: (index * layers / count) as u32,
                end_layer: ((index + 1) * layers / count) as u32,
                upstream: (index > 0).then(|| NodeId::from_bits(index as u128)),
            };
            let request =
                Request { task: Task::Stage(stage), hints: Hints::default(), ..self.request.clone() };
            let sockets = Vec::from_iter((index > 0).then(|| self.link(index - 1, 0)));
            self.stages.push(start_with(&mut self.engines[index], request, sockets));
        }
    }

    /// Takes the place of the nodes, with a ticket for this salt. Returns the caller's socket.
    fn link(&mut self, source: usize, salt: u64) -> String {
        self.links += 1;
        let paths = ["source", "target"].map(|side| self.folder.path().join(format!("{side}{}", self.links)));
        let listeners = paths.each_ref().map(|path| UnixListener::bind(path).unwrap());
        let [socket, target] = paths.map(|path| path.display().to_string());
        let serve = EngineCommand::ServeKv { socket, model: model_name(), weights: String::new(), salt };
        self.engines[source].worker.handle_command(serve).unwrap();
        thread::spawn(move || {
            let [source, target] = listeners.map(|listener| listener.accept().unwrap().0);
            thread::scope(|scope| {
                for (mut from, mut to) in [(&source, &target), (&target, &source)] {
                    scope.spawn(move || {
                        let _ = std::io::copy(&mut from, &mut to);
                        let _ = to.shutdown(Shutdown::Write);
                    });
                }
            });
        });
        target
    }

    /// Gives each engine a turn. The one that is `held` runs no step.
    fn take_turns(&mut self, held: Option<usize>) {
        for (index, engine) in self.engines.iter_mut().enumerate() {
            if held != Some(index) {
                engine.worker.work().unwrap();
            }
            engine.worker.transfer_kv(POLL_INTERVAL).unwrap();
            engine.work_until(|_| true);
        }
        if self.restored.is_none() && self.decoder().worker.transfers.restores.is_empty() {
            self.restored = Some(self.reusable());
        }
    }

    fn reusable(&mut self) -> u32 {
        let prompt = self.request.prompt.clone();
        let scheduler = &self.decoder().worker.scheduler;
        scheduler.exportable(&model_name(), pomona_common::CacheScope::default(), &prompt)
    }

    fn computed(&self, stage: usize) -> u32 {
        let scheduler = &self.engines[stage].worker.scheduler;
        scheduler.stage_progress(self.stages[stage]).unwrap_or(0)
    }

    /// Runs until no sequence or stream is left. Returns the answer, and why each stage has ended.
    fn finish(&mut self) -> (Answer, Vec<FinishReason>) {
        poll(|| {
            self.take_turns(None);
            self.engines.iter().all(|engine| {
                let transfers = &engine.worker.transfers;
                engine.worker.sequences.is_empty()
                    && transfers.stages.is_empty()
                    && transfers.serves.is_empty()
                    && transfers.restores.is_empty()
            })
        });
        let mut answers: Vec<Answer> = self.engines.iter_mut().flat_map(|one| one.run(Vec::new())).collect();
        // The request has started before the stage beside it.
        let answer = answers.remove(answers.len() - 2);
        let reasons = answers.into_iter().map(|stage| stage.finish_reason.unwrap());
        (answer, reasons.collect())
    }
}

fn layers(engine: &Engine) -> usize {
    let lane = engine.worker.models.lane(&model_name()).unwrap();
    lane.decoder.prefill_layers()
}

fn shared_turn() -> Request {
    let mut request = turn(END, seeded());
    request.max_tokens = 8;
    request.hints.boundaries = vec![QUESTION_END, END];
    request.hints.stages_below = END;
    request
}

fn start_with(engine: &mut Engine, request: Request, sockets: Vec<String>) -> SequenceId {
    let sequence = engine.start(request);
    let command = EngineCommand::FetchStages { sequence, sockets };
    engine.worker.handle_command(command).unwrap();
    sequence
}

#[test]
fn stages_leave_the_answer_checkpoints_and_blocks_of_one_engine() {
    for tiny in ["plain", "qwen3_5", "gemma3", "gemma4_q4"] {
        let (model, folder) = (with_long_context(tiny), tempfile::tempdir().unwrap());
        let expected = uncached(&model, &shared_turn());
        let mut replicas = Replicas::new(&model, with_disk(&model, folder.path()));
        replicas.start(|_, _| {});
        let (shared, reasons) = replicas.finish();
        shared.assert_equals(&expected, tiny);
        assert!(replicas.restored >= Some(END), "{tiny}: {:?}", replicas.restored);
        assert!(reasons.iter().all(|reason| *reason == FinishReason::Stop), "{tiny}: {reasons:?}");
        assert_eq!((shared.cached, shared.reuse.peer_tokens), (0, 0), "{tiny}");

        let decoder = replicas.decoder();
        decoder.worker.save_before_stop();
        let rewritten = decoder.run(vec![turn(QUESTION_END, seeded())]).remove(0);
        assert_eq!(rewritten.cached, QUESTION_END, "{tiny}");
        drop(replicas);
        let restarted = answer(&mut with_disk(&model, folder.path()), None, &shared_turn(), || {});
        restarted.assert_equals(&expected, tiny);
        assert_eq!(restarted.reuse.disk_tokens, END, "{tiny}");
    }
}

#[test]
fn stages_without_an_mtp_head_complete_a_cached_prefix() {
    let model = with_head_and_long_context();
    let mut decoder = Engine::new(model.path(), true, true);
    assert!(has_mtp_head(&decoder));
    decoder.run(vec![turn(QUESTION_END, seeded())]);
    let mut replicas = Replicas::new(&model, decoder);
    replicas.start(|_, _| {});
    let (shared, _) = replicas.finish();
    shared.assert_equals(&uncached(&model, &shared_turn()), "with a head");
    assert!(replicas.restored >= Some(END), "{:?}", replicas.restored);
    assert_eq!(shared.cached, QUESTION_END);
}

#[test]
fn a_prompt_that_is_cached_enough_starts_no_stage() {
    let mut engine = new_engine(&with_long_context("plain"));
    engine.run(vec![turn(QUESTION_END, seeded())]);
    let folder = tempfile::tempdir_in("/tmp").unwrap();
    let socket = folder.path().join("stage");
    let _listener = UnixListener::bind(&socket).unwrap();
    let mut request = shared_turn();
    request.hints.stages_below = QUESTION_END;
    start_with(&mut engine, request, vec![socket.display().to_string()]);
    engine.worker.work().unwrap();
    let restores = &mut engine.worker.transfers.restores;
    assert!(restores.is_empty() && restores.take_awaiting_stages().is_empty());
}

#[test]
fn after_a_lost_stage_the_prefill_goes_on_from_the_last_common_block_or_tail() {
    for tiny in ["plain", "qwen3_5"] {
        let model = with_long_context(tiny);
        let mut alone = new_engine(&model);
        let expected = alone.run(vec![shared_turn()]).remove(0);
        for lost in 0..layers(&alone).min(3) {
            let case = format!("{tiny}, stage {lost}");
            let mut replicas = Replicas::new(&model, new_engine(&model));
            replicas.start(|_, _| {});
            poll(|| {
                let held = (replicas.computed(lost) >= QUESTION_END).then_some(lost);
                replicas.take_turns(held);
                replicas.reusable() >= BLOCK_TOKENS
            });
            let sequence = replicas.stages[lost];
            let cancel = EngineCommand::Cancel { sequence };
            replicas.engines[lost].worker.handle_command(cancel).unwrap();
            let (answer, reasons) = replicas.finish();
            answer.assert_equals(&expected, &case);
            let restored = replicas.restored.unwrap();
            assert!((BLOCK_TOKENS..END).contains(&restored), "{case}: {restored}");
            assert_eq!(reasons.last(), Some(&FinishReason::Cancelled), "{case}");
        }
    }
}

#[test]
fn stages_in_the_wrong_order_or_with_another_ticket_are_a_cache_miss() {
    let model = with_long_context("plain");
    let expected = uncached(&model, &shared_turn());
    for case in ["swapped", "another salt"] {
        let mut replicas = Replicas::new(&model, new_engine(&model));
        replicas.start(|replicas, sockets| match case {
            "swapped" => sockets.swap(0, 1),
            _ => sockets.push(replicas.link(0, 1)),
        });
        let (answer, _) = replicas.finish();
        answer.assert_equals(&expected, case);
        assert_eq!(replicas.restored, Some(0), "{case}");
    }
}
