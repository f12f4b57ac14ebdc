# shellcheck shell=bash
# A script that sources this file runs its commands with `stage`. It prints their times when it exits, and fails if one has failed.
unset TEST_SEED  # Every run has the same seeds.
stage_lines=()
failed_stages=0

stage_line() { printf '%4d:%02d  %-6s  %s' $(($1 / 60)) $(($1 % 60)) "$2" "$3"; } # SECONDS OUTCOME NAME

stage() {
    local began=$SECONDS outcome=passed
    echo "== $*"
    if ! "$@"; then
        outcome=FAILED
        failed_stages=$((failed_stages + 1))
    fi
    stage_lines+=("$(stage_line $((SECONDS - began)) "$outcome" "$*")")
    echo "== ${stage_lines[-1]}"
    [ "$outcome" = passed ]
}

report_stages() {
    printf '%s\n' "" "Minutes by stage" "${stage_lines[@]}" "$(stage_line "$SECONDS" "" "in all")"
    [ "$failed_stages" = 0 ] || exit 1
}
trap report_stages EXIT
trap 'exit 130' INT
