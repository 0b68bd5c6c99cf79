#!/bin/sh
# A fence agent for unit tests. See `file_device` in core/src/system/fence_agent.rs.
IFS='=' read -r _ action
IFS='=' read -r _ file
power=$(cat "$file") || exit 1
case $action/$power in
status/off) echo 'Status: OFF' && exit 2 ;;
status/* | */stuck) ;;
*/hangs) sleep 600 ;;
*) printf %s "$action" >"$file" ;;
esac
