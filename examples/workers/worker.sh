#!/bin/bash
# Process the jobs of a queue, one at a time. Usage: bash worker.sh TOPIC GROUP
IFS=, read -ra nodes <<< "${AYDER_URL:-http://127.0.0.1:1109}"
queue=/broker/queue/${1:?the topic is missing}/${2:?the group is missing}
name=$(od -An -N16 -tx1 /dev/urandom | tr -d ' \n')

# Replace this with your own work. $1 is the job as JSON, and a status other than 0 fails it.
handle() {
    jq -r '.value // "" | if . == "" then error("the job is empty") else . end' <<< "$1"
}

# Try the nodes in turn until one answers, and set $response. Fail if this worker no longer holds the jobs.
post() {
    while true; do
        if response=$(curl -sS -m 10 -w '%{http_code}' -H "Authorization: Bearer ${AYDER_TOKEN:-dev}" -d "$2" "${nodes[0]}$queue/$1"); then
            local status=${response: -3}
            response=${response%???}
            case $status in
                200) return 0 ;;
                409) return 1 ;;
                3?? | 408 | 429 | 5??) echo "${nodes[0]} $status $response" >&2 ;;
                *) echo "$response" >&2; exit 1 ;;
            esac
        fi
        nodes=("${nodes[@]:1}" "${nodes[0]}")
        sleep 0.5
    done
}

# report OUTCOME JOB...
report() {
    post "$1" "$(printf '%s\n' "${@:2}" | jq -sc '{receipts: map(.receipt)}')"
}

# Succeed if the job is now acknowledged.
run() {
    if ! handle "$1"; then
        report nack "$1"
        return 1
    fi
    report ack "$1"
}

while true; do
    post "receive?worker=$name" '{}'
    jobs=()
    while read -r job; do jobs+=("$job"); done < <(jq -c '.messages[]' <<< "$response")
    if ((${#jobs[@]} == 0)); then sleep 0.5; fi
    for job in "${jobs[@]}"; do
        jobs=("${jobs[@]:1}")
        run "$job" || break
    done
    if ((${#jobs[@]} > 0)); then # they must not overtake the job that failed
        report release "${jobs[@]}"
    fi
done
