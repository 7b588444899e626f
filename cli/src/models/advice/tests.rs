use pomona_common::machine::capacity::GpuLimit;

use super::*;
use crate::models::fit::MacSpeed;
use crate::models::fit::tests::mac;

const GIB: u64 = 1 << 30;
const MACS: &str = include_str!("../../../../tests/real_size/recommendations.md");
const MACS_HEADER: &str = "| chip | memory, GB | model | first token after | fits, but is too slow |";
/// That table's names of the advised models.
const SIZES: [&str; 4] = ["27B", "35B-A3B", "9B", "4B"];

fn size(choice: Choice) -> &'static str {
    SIZES[BUILT_IN.iter().position(|model| model == choice.model).unwrap()]
}

fn selected(hardware: Hardware) -> Option<&'static str> {
    agent_model(hardware).map(|recommendation| size(recommendation.choice))
}

#[test]
fn every_mac_of_the_table_gets_its_model_and_wait() {
    let lines = MACS.lines().skip_while(|line| *line != MACS_HEADER);
    let rows: Vec<&str> = lines.skip(2).take_while(|line| line.starts_with('|')).collect();
    assert!(rows.len() >= 30, "{rows:?}");
    let wait = |choice: Choice| rough_duration(choice.first_wait.unwrap());
    for row in rows {
        let cells: Vec<&str> = row.split('|').map(str::trim).collect();
        let chip = format!("Apple {}", cells[1]);
        let sizes = cells[2].split(", ").map(|gib| gib.parse::<u64>().unwrap());
        for hardware in sizes.flat_map(|gib| [mac(&chip, gib, 8), mac(&chip, gib, 9)]) {
            let Recommendation { choice, too_slow } = agent_model(hardware).unwrap();
            let too_slow = too_slow.map(|slow| format!("{}: {}", size(slow), wait(slow)));
            let first_wait = wait(choice);
            let found = [size(choice), first_wait.as_str(), too_slow.as_deref().unwrap_or("–")];
            assert_eq!(cells[3..6], found, "{hardware:?}");
            assert!(choice.first_wait.unwrap() <= MAX_FIRST_WAIT, "{row}");
            assert_eq!(hardware.speed.unwrap().substitute, None, "{row}");
        }
    }
}

#[test]
fn an_m5_is_judged_without_its_accelerators_before_macos_26_2() {
    for (chip, os, needs_os_update, expected) in [
        ("Apple M5", "Darwin 26.1 25B78", true, "35B-A3B"),
        ("Apple M5", "Darwin 26.0.1 25A362", true, "35B-A3B"),
        ("Apple M5", "Darwin 26.10 25K1", false, "27B"),
        ("Apple M5", "Darwin 27 26A1", false, "27B"),
        ("Apple M5", "", false, "27B"),
        ("Apple M2 Max", "Darwin 15.5 24F74", false, "27B"),
    ] {
        let speed = MacSpeed::of(chip, os, 32 * GIB);
        assert_eq!(speed.unwrap().needs_os_update, needs_os_update, "{chip}, {os}");
        let hardware = Hardware { speed, ..mac(chip, 32, 8) };
        assert_eq!(selected(hardware), Some(expected), "{chip}, {os}");
    }
}

#[test]
fn a_cuda_device_is_judged_by_its_own_memory() {
    let with_card = |gib| Hardware {
        gpu: Some(GpuLimit::Dedicated(gib * GIB)),
        ..mac("AMD EPYC 9654 96-Core Processor", 256, 9)
    };
    assert_eq!(selected(with_card(80)), Some("27B"));
    assert_eq!(selected(with_card(12)), Some("9B"));
    assert_eq!(selected(with_card(4)), None);
    let Recommendation { choice, too_slow } = agent_model(with_card(80)).unwrap();
    assert_eq!((choice.first_wait, too_slow), (None, None));
}

#[test]
fn a_configured_kv_budget_bounds_the_context() {
    let with_budget = |kv_budget| Hardware { kv_budget: Some(kv_budget), ..mac("Apple M4 Max", 64, 9) };
    let choice = agent_model(with_budget(GIB)).unwrap().choice;
    assert_eq!((size(choice), choice.context / 1000), ("35B-A3B", 41));
    assert_eq!(selected(with_budget(GIB / 4)), None);
    assert_eq!(selected(with_budget(u64::MAX)), None);
}
