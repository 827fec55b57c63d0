#!/bin/sh
# make-secret.sh DIR [NODES]   Print the nodes' Secret: sh make-secret.sh DIR | kubectl apply -f -
#
# The Secret holds the tokens' SHA-256, the scraper's token, and a certificate and key per node (default: 3, or as many as DIR has).
# DIR/authority keeps the CA key and the plain-text token; see make-secrets.sh. Rerun with the same DIR to renew
# certificates, add nodes or set another CLUSTER_TOKEN.
set -eu
case ${2:-3} in
    [1-9]) ;;
    *) echo "usage: $0 DIR [NODES]   from 1 to 9 nodes, else 3" >&2; exit 2 ;;
esac
[ -n "${1:-}" ] || { echo "usage: $0 DIR [NODES]" >&2; exit 2; }
dir=$1 nodes=
count=${2:-3}
# A renewal without NODES must not take the certificates of added members out of the Secret.
while [ -z "${2:-}" ] && [ -d "$dir/ayder-$count" ]; do count=$((count + 1)); done
number=0
while [ "$number" -lt "$count" ]; do
    nodes="$nodes ayder-$number"
    number=$((number + 1))
done
sh "$(dirname "$0")/../make-secrets.sh" "$dir" $nodes >&2

entry() { printf '  %s: %s\n' "$1" "$(openssl base64 -A -in "$2")"; }

printf 'apiVersion: v1\nkind: Secret\nmetadata:\n  name: ayder\n  labels: {app.kubernetes.io/name: ayder}\ntype: Opaque\ndata:\n'
entry ca.pem "$dir/authority/ca.pem"
entry tokens.toml "$dir/ayder-0/tokens.toml"
entry scraper-token "$dir/scraper/token"
for node in $nodes; do
    entry "$node.certificate.pem" "$dir/$node/certificate.pem"
    entry "$node.key.pem" "$dir/$node/key.pem"
done
