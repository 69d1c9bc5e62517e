#!/usr/bin/env bash
# balancer.sh SERVICE ADDRESS NODE... plays a load balancer that keeps the clients' addresses, for at most an hour.
# It routes ADDRESS to one node, for as long as that node passes the Service's health check.
set -eu
service=$1 address=$2
shift 2
kubectl -n gatemesh wait --for create --timeout 1h "service/$service"
port=$(kubectl -n gatemesh get "service/$service" -o 'jsonpath={.spec.healthCheckNodePort}')
kubectl -n gatemesh patch "service/$service" --subresource status \
	-p "status: {loadBalancer: {ingress: [{ip: $address}]}}"
while [ $SECONDS -lt 3600 ]; do
	if curl -fs -o /dev/null --max-time 1 "$1:$port/healthz"; then
		ip route replace "$address" via "$1"
		sleep 1
	else
		set -- "${@:2}" "$1"
		sleep 0.2
	fi
done
