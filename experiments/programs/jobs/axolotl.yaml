base_model: EleutherAI/pythia-14m
adapter: lora
lora_r: 16
lora_alpha: 32
lora_target_linear: true
# These kernels need a GPU.
lora_mlp_kernel: false
lora_qkv_kernel: false
lora_o_kernel: false
lora_embedding_kernel: false
datasets:
  - path: data/train.jsonl
    type: &orders
      field_instruction: prompt
      field_output: completion
      format: "{instruction}"
      no_input_format: "{instruction}"
test_datasets:
  - {path: data/test.jsonl, split: train, type: *orders}
dataset_num_proc: 1
dataloader_num_workers: 0
sequence_len: 64
pad_to_sequence_len: false
special_tokens: {pad_token: "<|padding|>"}
output_dir: out
num_epochs: 1
micro_batch_size: 8
gradient_accumulation_steps: 2
optimizer: adamw_torch
learning_rate: 0.002
warmup_steps: 4
eval_strategy: epoch
save_strategy: epoch
bf16: false
fp16: false
seed: $seed
