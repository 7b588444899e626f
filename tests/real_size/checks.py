"""The checks of the short and of the long form."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

import batch_comparison
import batches
import cases
import comparison
import device_failures
import drafts
import loads
import manual
import models
import pipeline
import qwen4
import rereads
import work
from node import Product
from simulator import Mac

# For the recommended models against mlx-lm, on chips from M4 on.
MIN_PREFILL_RATIO = 0.96
MIN_DECODE_RATIO = 1
REWRITE_HINT = "`POMONA_TEST_WRITE_MANUAL=1 cargo xtask test real-size` updates its table"
# The short form loads these models on every Mac of the table of contexts, and the others on one.
RECOMMENDED = ("Qwen3.5-9B", cases.DENSE, cases.EXPERTS)
USUAL_MAC = Mac("M4 Pro", 32)
SMALLEST_RECOMMENDATION = ("Qwen3.5-4B", Mac("M1", 8, 8))
# The Macs before M5 that leave a recommended model the least scratch memory for its context.
TIGHTEST_MACS = [
    (cases.EXPERTS, Mac("M1 Pro", 32, 8)),
    (cases.EXPERTS, Mac("M4", 32)),
    (cases.DENSE, Mac("M2 Max", 32, 8)),
    (cases.DENSE, Mac("M4 Max", 36)),
    ("Qwen3.5-9B", Mac("M4", 16)),
    ("Qwen3.5-9B", Mac("M4", 24)),
    SMALLEST_RECOMMENDATION,
]
# The modelled tables follow every change of the engine, so a difference from the manual is no failure.
MODELLED_TABLES = (manual.SPEEDS, manual.COUNTS, manual.DRAFTS, manual.BATCHES, manual.QWEN4)


@dataclass(frozen=True)
class Check:
    name: str
    # Raises if it fails, and otherwise returns its figures.
    run: Callable[[], str]


class Plan:
    """With `rewrites`, a context that differs from the manual's replaces it, and is no failure."""

    def __init__(self, product: Product, *, is_long: bool, rewrites: bool) -> None:
        self._product = product
        self._is_long = is_long
        self._rewrites = rewrites
        self._tables = {table: table.rows() for table in (manual.CONTEXTS, *MODELLED_TABLES)}

    def checks(self) -> list[Check]:
        modelled = [*self._comparisons(), *self._rounds(), *self._batches(), *self._qwen4()]
        return [*self._cases(), *modelled, *self._contexts(), *self._recommendations()]

    def print_tables(self) -> None:
        for table in MODELLED_TABLES:
            print("", table.header(), *map(manual.format_row, self._tables[table]), sep="\n")

    def write_manual(self) -> None:
        for table, rows in self._tables.items():
            if rows != table.rows():
                table.write(rows)

    def _cases(self) -> list[Check]:
        def case(name: str, function: Callable[..., str], *arguments: int | str | Mac) -> Check:
            return Check(name, partial(function, self._product, *arguments))

        return [
            case("main job", cases.main_job),
            case("GPU failures: the watchdog is relaxed", device_failures.the_watchdog_is_relaxed),
            case("GPU failures: every long launch is ended", device_failures.short_requests_outlive_killed_ones),
            case("GPU failures: a lost compiler", device_failures.a_lost_compiler_is_replaced_or_named),
            case(f"main job with {cases.CODER}", cases.serves_an_agent, cases.CODER),
            case(f"main job with {cases.EXPERTS}", cases.serves_an_agent, cases.EXPERTS),
            case("tuner after a long conversation", cases.a_long_conversation_does_not_starve_the_tuner),
            case("experts' chunks at 32,000 tokens", cases.experts_get_large_chunks, 32_000),
            case("experts' chunks at 12,000 tokens", cases.experts_get_large_chunks, 12_000),
            case("chunks after two requests met", cases.only_an_editor_keeps_chunks_small),
            case("pipeline with a penalty", pipeline.a_penalty_keeps_the_pipeline),
            case("pipeline with drafts", pipeline.steps_are_built_while_the_head_drafts),
            case("work: sorts of a round of drafts", work.no_draw_sorts_the_vocabulary),
            case("work: passes of the convolution", work.the_convolution_takes_one_pass),
            case("work: steps of 8 tokens", work.steps_of_8_tokens_need_no_slices),
            *(
                case(f"work: tiles of {title} on {mac}", work.attention_fills_its_tiles, title, mac)
                for title, mac in (TIGHTEST_MACS if self._is_long else TIGHTEST_MACS[:1])
            ),
            case("batches: full tiles", batches.a_job_fills_its_tiles),
            case("batches: fixed text", batches.fixed_text_is_prefilled_once),
            case("batches: a burst", batches.a_burst_is_batched),
            case("batches: one row's draw", batches.one_row_leaves_the_others_draws_on_the_device),
            case("batches: states of waiting rows", batches.no_step_copies_the_states_of_waiting_rows),
            case("batches: an editor's steps", batches.ten_batch_rows_join_few_of_an_editors_steps),
            case("rereads: common text", rereads.common_text_is_prefilled_once),
            case("rereads: 32 plain requests", rereads.plain_requests_run_as_fast_as_batch_ones),
            case("rereads: the next question", rereads.the_next_question_is_prewarmed_and_not_billed),
            case("rereads: a laptop", rereads.a_laptop_prewarms_only_on_mains_and_cool),
            case("Qwen 4: 80,000 tokens on 32 GB", qwen4.serves_a_long_prompt_without_holding_its_table),
            case("Qwen 4: a step's reads", qwen4.decoding_reads_only_selected_keys_and_the_index),
            case("weights counted once on 24 GB", cases.weights_are_counted_once, 24, 35_000),
            case("weights counted once on 32 GB", cases.weights_are_counted_once, 32, 100_000),
            case("EmbeddingGemma on M5", cases.embedding_gemma_embeds_on_m5),
            case("wiring", cases.weights_are_wired),
            case("wiring is renewed", cases.wiring_is_renewed),
        ]

    def _comparisons(self) -> list[Check]:
        rows = self._tables[manual.COUNTS] if self._is_long else []
        return [
            Check(f"modelled: {title} on {mac} at {context}", partial(self._compare, index, title, mac, context))
            for index, (title, mac, context, *_) in enumerate(rows)
        ]

    def _compare(self, index: int, title: str, mac: str, context: str) -> str:
        found = comparison.compare(self._product, title, Mac.parse(mac), int(context.replace(",", "")))
        self._tables[manual.COUNTS][index][3:] = found.counts()
        self._tables[manual.SPEEDS][index][3:] = found.speeds()
        figures = (
            f"modelled prefill at {found.prefill_ratio:.3f} of mlx-lm's, decode at {found.decode_ratio:.3f}; "
            f"a step has {found.ours.step_launches:,.0f} launches against {found.peer.step_launches:,.0f}"
        )
        if title.removesuffix(models.WITH_ADAPTER) in RECOMMENDED and mac.startswith(("M4", "M5")):
            assert found.prefill_ratio >= MIN_PREFILL_RATIO and found.decode_ratio > MIN_DECODE_RATIO, figures
        return figures

    def _rounds(self) -> list[Check]:
        rows = self._tables[manual.DRAFTS] if self._is_long else []
        return [Check(f"modelled: drafts of {row[0]} on {row[1]}", partial(self._round, row)) for row in rows]

    def _round(self, row: manual.Row) -> str:
        title, mac, depth, *_ = row
        row[3:] = drafts.round_figures(self._product, title, Mac.parse(mac), int(depth))
        return manual.format_row(row)

    def _batches(self) -> list[Check]:
        rows = self._tables[manual.BATCHES] if self._is_long else []
        return [Check(f"modelled: {row[2]} of {row[0]} on {row[1]}", partial(self._batch, row)) for row in rows]

    def _batch(self, row: manual.Row) -> str:
        title, mac, name, *_ = row
        load = batch_comparison.LOADS[name]
        found = batch_comparison.compare(self._product, title, Mac.parse(mac), load)
        row[3:] = found.cells()
        assert found.ratio >= load.min_ratio, manual.format_row(row)
        return manual.format_row(row)

    def _qwen4(self) -> list[Check]:
        rows = self._tables[manual.QWEN4] if self._is_long else []
        return [Check(f"modelled: Qwen 4 at {row[1]}", partial(qwen4.modelled_row, self._product, row)) for row in rows]

    def _contexts(self) -> list[Check]:
        return [
            Check(f"context: {title} on {mac}", partial(self._context, index, column, title, mac))
            for index, (title, *_) in enumerate(self._tables[manual.CONTEXTS])
            for column, mac in enumerate(manual.CONTEXT_MACS, 1)
            if self._is_long or title in RECOMMENDED or mac == USUAL_MAC
        ]

    def _context(self, index: int, column: int, title: str, mac: Mac) -> str:
        tokens = loads.usable_context(self._product, title, mac)
        row, cell = self._tables[manual.CONTEXTS][index], manual.context_cell(tokens)
        if self._rewrites:
            row[column] = cell
        assert row[column] == cell, f"the manual has {row[column]}, but the product gives {cell}: {REWRITE_HINT}"
        return f"{tokens:,}" if tokens else "does not fit"

    def _recommendations(self) -> list[Check]:
        return [
            Check(f"recommended: {title} on {mac}", partial(loads.recommendation_holds, self._product, title, mac))
            for title, mac in (manual.recommendations() if self._is_long else [SMALLEST_RECOMMENDATION])
        ]
