knhk-mesh down --data-dir n5 && rm -r n5
knhk-mesh restore safe/n5.backup --data-dir n5
sh start 5
knhk-mesh get greeting --data-dir n5
# hello from us

for i in 7 8; do knhk-mesh down --data-dir n$i && rm -r n$i; done
for i in 7 8; do knhk-mesh retire n$i --key safe/operator.key --data-dir n1; done
knhk-mesh leaders recover --scope region --key safe/operator.key --yes --data-dir n9
knhk-mesh claim second-task --scope region --wait --data-dir n9 -- echo claimed
# claimed
for i in 7 8; do KNHK_MESH_INVITATION="$(knhk-mesh invite --uses 1 --data-dir n1)" sh start $i; done
