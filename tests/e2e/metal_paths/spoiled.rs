//! Weights are overwritten in the memory of a running engine, as by a kernel that writes out of bounds.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;

use super::*;

const SPOILED: &str = "its weights changed in memory";

/// The scales of a matrix as the engine holds them, in bf16.
fn scales(machine: &Machine) -> Vec<u8> {
    let file = fs::read(machine.path("node/models").join(MODEL).join("model.safetensors")).unwrap();
    let numbers = file[tensor_range(&file, "linear_attn.out_proj.scales")].as_chunks::<4>().0;
    let rounded = |number: &[u8; 4]| {
        let bits = u32::from_le_bytes(*number);
        (((bits + 0x7fff + (bits >> 16 & 1)) >> 16) as u16).to_le_bytes()
    };
    numbers.iter().flat_map(rounded).collect()
}

/// Fills those scales with a byte, wherever the engine's memory has them.
fn spoil(machine: &Machine, byte: u8) {
    let (pid, scales) = (machine.engine_pid(), scales(machine));
    let memory = File::options().read(true).write(true).open(format!("/proc/{pid}/mem")).unwrap();
    let mut copies = 0;
    for mapping in fs::read_to_string(format!("/proc/{pid}/maps")).unwrap().lines() {
        let Some((range, _)) = mapping.split_once(" rw-p ") else {
            continue;
        };
        let (start, end) = range.split_once('-').unwrap();
        let [start, end] = [start, end].map(|address| u64::from_str_radix(address, 16).unwrap());
        let mut bytes = vec![0; (end - start) as usize];
        if memory.read_exact_at(&mut bytes, start).is_err() {
            continue;
        }
        // MLX aligns the numbers of an array to 8 bytes.
        for offset in (0..bytes.len()).step_by(8) {
            if bytes[offset] == scales[0] && bytes[offset..].starts_with(&scales) {
                memory.write_all_at(&vec![byte; scales.len()], start + offset as u64).unwrap();
                copies += 1;
            }
        }
    }
    assert!(copies > 0, "the engine's memory lacks the tensor");
}

#[track_caller]
fn answer(machine: &Machine, question: &str) -> Value {
    let body = json!({
        "model": MODEL, "messages": [user(question)], "max_tokens": 24, "temperature": 0, "ignore_eos": true,
    });
    let (status, answer) = post_to(machine.node, "/v1/chat/completions", &body);
    assert_eq!(status, 200, "{answer}");
    answer["choices"].clone()
}

#[test]
fn spoiled_weights_are_loaded_again_twice_and_then_named() {
    let (nan, finite) = (0xff, 0x3f);
    let mut machine = machine("metal-on-cpu", |_| {});
    // The depth of drafts follows the machine's speed, and bf16 may round differently with it.
    machine.set("POMONA_SPECULATION", "false");
    start(&mut machine);
    let (right, engine) = (answer(&machine, "Hi"), machine.engine_pid());

    spoil(&machine, nan);
    assert_eq!(answer(&machine, "Hi"), right);
    assert_eq!(machine.log().matches("loading the model again").count(), 1);
    assert_eq!(machine.engine_pid(), engine);

    // No step fails now, so the canary before a save finds it.
    spoil(&machine, finite);
    let long = "Hi. ".repeat(400);
    answer(&machine, &long);
    eventually("the engine is replaced", SOON, || machine.log().contains("again in a new engine"));
    assert_eq!(answer(&machine, "Hi"), right);
    assert_ne!(machine.engine_pid(), engine);

    spoil(&machine, nan);
    assert_eq!(chat(&machine, &[user("Hi")], 8).0, 503);
    assert_is_given_up(&machine, SPOILED);

    machine.stop();
    start(&mut machine);
    assert_eq!(answer(&machine, "Hi"), right);
}

#[test]
fn an_answer_to_a_short_prompt_meets_a_canary_and_starts_again() {
    let mut machine = machine("metal-on-cpu", |_| {});
    machine.set("POMONA_SPECULATION", "false");
    // The canary after a trial would find it first.
    machine.set("POMONA_TUNE", "false");
    start(&mut machine);
    let right = answer(&machine, "Hi");

    // Answers that end before the canary are wrong, and nothing can know it yet.
    spoil(&machine, 0x3f);
    let mut last = Value::Null;
    eventually("short prompts lead to a reload", 3 * SOON, || {
        let was_reloading = machine.log().contains("loading the model again");
        last = answer(&machine, "Hi");
        was_reloading || machine.log().contains("starting a spoiled answer again")
    });
    assert_eq!(last, right);
}

#[test]
fn an_idle_engine_finds_nan_by_its_health_check_and_is_not_killed_for_it() {
    let mut machine = machine("metal-on-cpu", |_| {});
    // The canary after a trial would find it first.
    machine.set("POMONA_TUNE", "false");
    start(&mut machine);
    let engine = machine.engine_pid();
    spoil(&machine, 0xff);
    eventually("the model is loaded again", 3 * SOON, || machine.log().matches("model loaded").count() == 2);
    answer(&machine, "Hi");
    assert_eq!(machine.engine_pid(), engine);
}
