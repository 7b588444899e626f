"""Uses the page as each kind of viewer does. `page.rs` starts the machines; later steps build on earlier ones."""

import shutil

from playwright.sync_api import expect, sync_playwright

import access_steps as access
import activity_steps as activity
import keys_steps as keys
import macs_steps as macs
import models_steps as models
import overview_steps as overview
import simulated_steps as simulated
from chat_steps import chat_steps
from harness import SETUP, TIMEOUT_S, open_page, pomona, problems
from workday_steps import workday_steps

with sync_playwright() as playwright:
    expect.set_options(timeout=1000 * TIMEOUT_S)
    chromium = playwright.chromium.launch(executable_path=shutil.which(SETUP["browser"]), args=["--no-proxy-server"])
    overview.a_new_cluster_shows_next_steps_and_remedies(chromium)
    invitation = pomona("page")["link"]
    tab = open_page(chromium, invitation)
    overview.tools_get_their_settings(tab)
    overview.settings_have_the_context_and_the_teams_address(tab)
    overview.a_dead_endpoint_is_not_closed(tab)
    overview.a_hot_laptop_hands_over(tab)
    activity.moved_answers_are_listed(tab, overview.STREAMS)
    activity.a_new_view_opens_at_its_top(tab)
    activity.requests_are_filtered(tab, overview.STREAMS)
    activity.requests_name_their_sender(tab)
    activity.a_phone_shows_few_and_compact_requests(tab)
    activity.gates_chart_their_readings_against_the_limit(tab)
    macs.a_macs_page_has_its_details(tab)
    models.a_model_is_pinned(tab)
    activity.a_running_job_is_cancelled(tab)
    activity.a_job_shows_its_progress_and_cost(tab)
    macs.a_rented_mac_comes_and_goes(tab)
    access.other_ways_in_are_refused(chromium, tab, invitation)
    access.a_refused_key_keeps_its_reason(chromium)
    # From the first key on, the team's port admits no guest.
    keys.a_key_sees_its_own_part(chromium, tab)
    keys.markup_in_a_keys_name_stays_text(tab)
    chat_steps(chromium, tab)
    workday_steps(chromium)
    macs.a_node_manages_itself_until_it_gets_a_grant(chromium)
    macs.a_second_tab_shares_the_session(tab)
    models.a_model_is_found_pulled_and_removed(tab)
    activity.events_keep_what_is_over(tab)
    activity.events_follow_a_macs_presence(tab)
    macs.a_mac_is_renamed(tab)
    macs.a_stopped_mac_is_removed(chromium)
    simulated.no_label_of_the_map_covers_another(tab)
    simulated.prefills_show_on_the_map_and_the_macs_page(tab)
    simulated.a_pulls_step_is_no_file(tab)
    simulated.only_power_with_a_budget_has_a_bar(tab)
    simulated.cards_drop_publishers(tab)
    simulated.a_coordinators_mac_needs_no_token(tab)
    simulated.charts_fit_the_time_with_data(tab)
    simulated.a_team_at_work_is_pictured(tab)
    overview.time_frames(tab)
    assert problems == []
