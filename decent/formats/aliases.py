"""What has been renamed since the first release, in one table for each kind of name.

Programs written for a released version keep working: its names still work here, do the same as the
names that replaced them, and warn once in each process. To rename something, add one line.

    NAMES       "module:name"               functions, classes and constants, also moved ones
    MODULES     "module"                    modules and packages, with all that they contain
    PACKAGES    "module"                    a module that became a package → its place in that
    MEMBERS     "module:Class.member"       methods and attributes
    ARGUMENTS   "module:function(argument)" arguments; also of methods, "module:Class.method(…)",
                                            and of constructors, "module:Class(…)"
    COMMANDS    "command"                   commands, with the group they belong to. If the old one
                                            is still defined, it does what it always did
    KEYS        "table.key"                 keys of configurations
    FLAGS       "command --flag VALUE"      flags of a command, which has its present name, and
                                            what to write today; VALUE only if the flag takes one;
                                            "" if the flag has no effect any more
    RESULTS     "what"                      keys of results that are printed or written as JSON:
                                            present key → former one; the results have both

In MEMBERS and ARGUMENTS the module is the one that defines the class or function today. Methods
that users write for decent to call, such as `Schedule.contacts`, cannot be renamed here.
"""

from __future__ import annotations

MODULES: dict[str, str] = {
    "decent.bench.usage": "decent.runtime.usage",
    "decent.digests": "decent.files.digests",
    "decent.finder": "decent.inputs.finder",
    "decent.folder": "decent.files.writing",
    "decent.journal": "decent.files.journal",
    "decent.keys": "decent.files.keys",
    "decent.learning.adapter_config": "decent.merging.adapter_config",
    "decent.learning.adapter_merge": "decent.merging.adapter_merge",
    "decent.learning.alignment": "decent.merging.alignment",
    "decent.learning.arithmetic": "decent.model.arithmetic",
    "decent.learning.buffers": "decent.model.buffers",
    "decent.learning.data_merge": "decent.merging.data_merge",
    "decent.learning.devices": "decent.model.devices",
    "decent.learning.file_merge": "decent.merging.file_merge",
    "decent.learning.frozen": "decent.model.frozen",
    "decent.learning.informed": "decent.merging.data_merge",
    "decent.learning.low_rank": "decent.model.low_rank",
    "decent.learning.memory": "decent.model.memory",
    "decent.learning.merge_inputs": "decent.merging.merge_inputs",
    "decent.learning.model": "decent.model.modules",
    "decent.learning.model_file": "decent.model.model_file",
    "decent.learning.norms": "decent.model.norms",
    "decent.learning.peft_models": "decent.model.peft_models",
    "decent.learning.run_adapters": "decent.model.run_adapters",
    "decent.learning.vector": "decent.model.vector",
    "decent.numbers": "decent.inputs.numbers",
    "decent.outputs": "decent.files.outputs",
    "decent.records": "decent.files.records",
    "decent.run_folder": "decent.files.run_folder",
    "decent.script": "decent.config.script",
    "decent.streams": "decent.files.streams",
    "decent.text_files": "decent.files.text_files",
    "decent.toml": "decent.inputs.toml",
    "decent.trust": "decent.inputs.trust",
    "decent.validation": "decent.inputs.validation",
    "decent.worker.checkpointed": "decent.worker.stored_fields",
    "decent.worker.exchange": "decent.worker.pairs",
    "decent.worker.exchange.codecs": "decent.worker.codecs",
    "decent.worker.exchange.quantizer": "decent.worker.quantizer",
    "decent.worker.merge": "decent.worker.means",
    "decent.worker.merge.means": "decent.worker.means.intervals",
}

PACKAGES: dict[str, str] = {}

NAMES: dict[str, str] = {
    "decent.chaos.run:Paced": "decent.chaos.task:PacedTask",
    "decent.config:Named": "decent.config:NamedChoice",
    "decent.config:write": "decent.config:write_config",
    "decent.digests:beside": "decent.files.digests:digest_path",
    "decent.digests:check": "decent.files.digests:check_digest",
    "decent.digests:known": "decent.files.digests:read_digest",
    "decent.digests:of": "decent.files.digests:compute_digest",
    "decent.digests:remove": "decent.files.digests:remove_with_digest",
    "decent.digests:seal": "decent.files.digests:write_digest",
    "decent.digests:sealed": "decent.files.digests:updating_digest",
    "decent.dynamics.system:conserved": "decent.dynamics.system:conserved_projection",
    "decent.errors:Alone": "decent.errors:NoOtherWorker",
    "decent.errors:Damaged": "decent.errors:DamagedFile",
    "decent.errors:Declared": "decent.errors:DeclaredDead",
    "decent.errors:Untrusted": "decent.errors:UntrustedCode",
    "decent.errors:in_short": "decent.errors:describe_exception",
    "decent.experts.autoencoder:pretrained": "decent.experts.autoencoder:load_autoencoder",
    "decent.experts.cache:Lazy": "decent.experts.cache:LazyRows",
    "decent.experts.cache:Pin": "decent.experts.cache:RowsRecord",
    "decent.experts.cache:borrow": "decent.experts.cache:link_or_copy",
    "decent.experts.cache:fill": "decent.experts.cache:compute_rows",
    "decent.experts.cache:read": "decent.experts.cache:read_rows",
    "decent.experts.cache:remove": "decent.experts.cache:remove_rows",
    "decent.experts.checks:divided": "decent.experts.checks:check_division",
    "decent.experts.checks:divisible": "decent.experts.checks:check_data",
    "decent.experts.checks:first_image": "decent.experts.checks:check_first_image",
    "decent.experts.checks:names": "decent.experts.checks:check_names",
    "decent.experts.checks:trainable": "decent.experts.checks:check_networks",
    "decent.experts.clusters:alike": "decent.experts.clusters:group_near_duplicates",
    "decent.experts.clusters:coarse": "decent.experts.clusters:group_centroids",
    "decent.experts.clusters:fine": "decent.experts.clusters:find_fine_centroids",
    "decent.experts.clusters:held_out": "decent.experts.clusters:choose_held_out",
    "decent.experts.clusters:nearest": "decent.experts.clusters:nearest_centroids",
    "decent.experts.ensemble:ensemble_in": "decent.experts.ensemble:find_ensemble",
    "decent.experts.evaluation:estimate": "decent.experts.evaluation:estimate_mean",
    "decent.experts.evaluation:frechet": "decent.experts.evaluation:frechet_distance",
    "decent.experts.evaluation:held_out": "decent.experts.evaluation:held_out_samples",
    "decent.experts.evaluation:nats": "decent.experts.evaluation:entropy_in_nats",
    "decent.experts.evaluation:occupancy": "decent.experts.evaluation:share_distance",
    "decent.experts.extras:check_place": "decent.experts.extras:check_model_path",
    "decent.experts.extras:extra": "decent.experts.extras:import_extra",
    "decent.experts.flow:at": "decent.experts.flow:inputs_on_device",
    "decent.experts.flow:dropped": "decent.experts.flow:drop_labels",
    "decent.experts.flow:noised": "decent.experts.flow:add_noise",
    "decent.experts.flow:spread": "decent.experts.flow:broadcast_times",
    "decent.experts.hub:items": "decent.experts.hub:read_data_set",
    "decent.experts.images:gather": "decent.experts.images:write_image_archive",
    "decent.experts.images:inside": "decent.experts.images:find_images",
    "decent.experts.images:silent": "decent.experts.images:ignore_message",
    "decent.experts.latent:components": "decent.experts.latent:parse_components",
    "decent.experts.latent:expect": "decent.experts.latent:check_row_shape",
    "decent.experts.latent:features": "decent.experts.latent:make_feature_model",
    "decent.experts.latent:latent": "decent.experts.latent:fit_latent_space",
    "decent.experts.manifest:Facts": "decent.experts.manifest:ManifestFile",
    "decent.experts.networks:build": "decent.experts.networks:build_network",
    "decent.experts.networks:example": "decent.experts.networks:example_condition",
    "decent.experts.networks:positions": "decent.experts.networks:position_embedding",
    "decent.experts.networks:scalings": "decent.experts.networks:skip_and_output_scale",
    "decent.experts.networks:zeroed": "decent.experts.networks:with_zero_weights",
    "decent.experts.partition:begun": "decent.experts.partition:has_reusable_results",
    "decent.experts.partition:inherit": "decent.experts.partition:reuse_results",
    "decent.experts.partition:read": "decent.experts.partition:read_data",
    "decent.experts.partition:reopen": "decent.experts.partition:open_partition",
    "decent.experts.remote.server:checked": "decent.experts.remote.server:check_request",
    "decent.experts.remote.server:listening": "decent.experts.remote.server:open_server",
    "decent.experts.sampling:generated": "decent.experts.sampling:draw_from_experts",
    "decent.experts.sampling:solver": "decent.experts.sampling:make_solver",
    "decent.experts.settings:of": "decent.experts.settings:read_settings",
    "decent.experts.sources:arrays": "decent.experts.sources:find_array_files",
    "decent.experts.sources:wrap": "decent.experts.sources:convert_to_data",
    "decent.experts.strategy:renormalised": "decent.experts.strategy:renormalise",
    "decent.experts.task:run_of": "decent.experts.task:training_config",
    "decent.experts.texts:digest": "decent.experts.texts:folder_digest",
    "decent.experts.texts:pretrained": "decent.experts.texts:load_pretrained_encoder",
    "decent.finder:file": "decent.inputs.finder:find_file",
    "decent.finder:home": "decent.inputs.finder:included_folder",
    "decent.finder:load": "decent.inputs.finder:load_object",
    "decent.finder:make": "decent.inputs.finder:make_by_name",
    "decent.finder:shipped": "decent.inputs.finder:included_files",
    "decent.folder:durable": "decent.files.writing:replacing_durably",
    "decent.folder:locked": "decent.files.writing:folder_lock",
    "decent.folder:sweep": "decent.files.writing:remove_incomplete_files",
    "decent.keys:find": "decent.files.keys:find_secret_key",
    "decent.keys:read": "decent.files.keys:read_keys",
    "decent.keys:write": "decent.files.keys:write_keys",
    "decent.launcher.hosts:address": "decent.launcher.hosts:host_address",
    "decent.launcher.hosts:commands": "decent.launcher.hosts:ssh_commands",
    "decent.launcher.hosts:parse": "decent.launcher.hosts:parse_hosts",
    "decent.launcher.resume:facts": "decent.launcher.resume:read_run_file",
    "decent.launcher.resume:location": "decent.launcher.resume:folder_identity",
    "decent.launcher.resume:read": "decent.launcher.resume:read_unfinished_run",
    "decent.launcher.resume:resumable": "decent.launcher.resume:prepare_resume",
    "decent.launcher.slurm:command": "decent.launcher.slurm:srun_command",
    "decent.learning.alignment:orders": "decent.merging.alignment:find_permutations",
    "decent.learning.classification:find": "decent.learning.classification:find_data_file",
    "decent.learning.shards:dirichlet": "decent.learning.shards:divide_by_class",
    "decent.learning.shards:skewed": "decent.learning.shards:divide_skewed",
    "decent.learning.shards:uniform": "decent.learning.shards:divide_evenly",
    "decent.learning:Layout": "decent.model.vector:Layout",
    "decent.learning:add_residual": "decent.model.vector:add_residual",
    "decent.learning:bind": "decent.model.vector:bind",
    "decent.learning:check_no_shared_memory": "decent.model.vector:check_no_shared_memory",
    "decent.learning:check_savable": "decent.model.model_file:check_savable",
    "decent.learning:learnable": "decent.model.vector:learnable",
    "decent.learning:load_state": "decent.model.model_file:load_state",
    "decent.learning:load_vector": "decent.model.vector:load_vector",
    "decent.learning:save_model": "decent.model.model_file:save_model",
    "decent.learning:to_vector": "decent.model.vector:to_vector",
    "decent.learning:unfrozen": "decent.model.modules:unfrozen",
    "decent.merge.joint:check_alike": "decent.merge.joint:check_equal_weights",
    "decent.merge.joint:merged": "decent.merge.joint:merge_vectors",
    "decent.merge.sets:files": "decent.merge.sets:result_files",
    "decent.merge.sets:name_of": "decent.merge.sets:result_file_name",
    "decent.merge.sets:of_the_run": "decent.merge.sets:main_result",
    "decent.merge:kept_apart": "decent.merge:are_workers_independent",
    "decent.numbers:rate": "decent.inputs.numbers:parse_rate",
    "decent.outputs:writing": "decent.files.outputs:explaining_write_errors",
    "decent.reproduce.experiment:find": "decent.reproduce.experiment:find_experiment",
    "decent.simulation.ideal.changing:overall": "decent.simulation.ideal.changing:mean_topology",
    "decent.simulation.rounds.problem:sampled": "decent.simulation.rounds.problem:rounds_to_record",
    "decent.streams:lasting": "decent.files.streams:without_write_errors",
    "decent.streams:open_standard": "decent.files.streams:open_missing_streams",
    "decent.streams:text": "decent.files.streams:open_text",
    "decent.testbed.hosts:claim": "decent.testbed.hosts:create_testbed",
    "decent.testbed.hosts:release": "decent.testbed.hosts:remove_testbed",
    "decent.toml:override": "decent.inputs.toml:apply_setting",
    "decent.transport.configured:chunk_kib": "decent.transport.configured:choose_chunk_kib",
    "decent.transport.configured:encrypts": "decent.transport.configured:uses_encryption",
    "decent.transport.configured:key_file": "decent.transport.configured:find_key_file",
    "decent.transport.curve:in_words": "decent.transport.curve:describe_cause",
    "decent.transport.curve:keys_in": "decent.transport.curve:read_key_pair",
    "decent.transport.curve:version": "decent.transport.curve:zeromq_version",
    "decent.transport.zeromq:buffers": "decent.transport.zeromq:frame_contents",
    "decent.transport.zeromq:checked": "decent.transport.zeromq:check_port",
    "decent.transport.zeromq:introduced": "decent.transport.zeromq:parse_route",
    "decent.transport.zeromq:received": "decent.transport.zeromq:receive_messages",
    "decent.trust:add": "decent.inputs.trust:add_trusted",
    "decent.trust:trusted": "decent.inputs.trust:trusted_names",
    "decent.worker.checkpoint:packed": "decent.worker.checkpoint:pack",
    "decent.worker.checkpoint:unpacked": "decent.worker.checkpoint:unpack",
    "decent.worker.exchange.codecs:Brain": "decent.worker.codecs:BFloat16",
    "decent.worker.exchange.codecs:Half": "decent.worker.codecs:HalfPrecision",
    "decent.worker.exchange.codecs:Single": "decent.worker.codecs:SinglePrecision",
    "decent.worker.wire.frames:header": "decent.worker.wire.frames:decode_header",
    "decent.worker.wire.frames:seal": "decent.worker.wire.frames:encode_header",
    "decent.worker.wire.messages:kinds": "decent.worker.wire.messages:message_classes",
}

MEMBERS: dict[str, str] = {
    "decent.worker.codecs:TopK.answer": "encode_reply",
}

ARGUMENTS: dict[str, str] = {
    "decent.errors:InputError(given)": "message",
    "decent.testbed:Testbed(plain)": "default",
    "decent.worker.codecs:TopK.encode_reply(asked)": "request",
}

COMMANDS: dict[str, str] = {
    "audit": "report --audit",
    "bench": "dev bench",
    "chaos": "dev chaos",
    "doctor": "plan --check",
    "replay": "dev replay",
    "reproduce": "dev reproduce",
    "sample": "experts sample",
    "schedule show": "plan",
    "serve": "experts serve",
    "testbed": "dev testbed",
    "trace": "report --trace FILE",
}

EXPERIMENTS: dict[str, str] = {"wide-area": "worth", "outer-race": "worth"}
"""experiments of `decent dev reproduce` → those that replace them"""

KEYS: dict[str, str] = {
    "simulation.fidelity": "method.name",
    "topology.rounds": "method.rounds",
    "topology.file": "topology.name",
}

FLAGS: dict[str, str] = {
    "simulate --ideal": "--method ideal",
    "experts sample --migrate R": "--strategy travel:R",
    "dev bench gossip --batch N": "--batch-size N",
    "dev bench experts --batch N": "--batch-size N",
}

RESULTS: dict[str, dict[str, str]] = {
    "audit": {"findings": "culprits", "one_sided": "settled", "incomplete": "unclosed"},
    "edge": {"largest": "most"},
    "chaos": {"findings": "culprits"},
    "audit of chaos": {"one_sided": "settled_by_rule", "incomplete": "unclosed"},
}
